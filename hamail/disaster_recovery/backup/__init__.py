"""Makes, tests and repairs backups with restic. Start reading at `backup_run`.

`setting_up` prepares a repository, `repair` lets restic fix a damaged one, and `verification` tests backups.
"""
