"""Declares the commands of hamailctl: their names, arguments, options and help.

`--help` and the shell's completion load only this package. So its modules import only click and constants at their
top. A command imports its work, which is the function of the same name in `hamail.cli.commands`, when it runs.
"""
