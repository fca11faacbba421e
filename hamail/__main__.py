"""`python -m hamail NAME` is the same as `hamail-run NAME`, for a Python that is not the installed one."""

from hamail.entry_points import main

main()
