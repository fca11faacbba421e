"""The far server reports that the main site is silent, because no node can do that.

The copier keeps it supplied with the cluster's notification channels (`supply`). The far server stores and tests them
(`channels`), and its keeper sends the alert through them (`watch`).
"""
