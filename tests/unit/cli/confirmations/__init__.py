"""The rows of `test_confirmations.py` for the commands that change a machine, in one file for each subject."""
