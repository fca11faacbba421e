"""The names of the drills that move a group or inject a fault. The help of `hamailctl drill` lists them."""

SWITCHOVER = "switchover"
SERVICE_KILL = "service-kill"
NODE_LOSS = "node-loss"
NETWORK_LOSS = "network-loss"
STORAGE_LOSS = "storage-loss"
SITE_LOSS = "site-loss"
DRILL_NAMES = (SWITCHOVER, SERVICE_KILL, NODE_LOSS, NETWORK_LOSS, STORAGE_LOSS, SITE_LOSS)
