"""Each procedure is killed everywhere and run again. `kit` explains how to add one."""
