"""What the far copy needs for a mail server in containers.

`folders` divides its storage, `supply` sends what is not in that storage, and `services` runs it on the far server.
"""
