"""The program of hamail-setup-guard.service, which restarts mail if `hamailctl init` or `join` is killed."""

from hamail.admin.setup.migration.guard import main

if __name__ == "__main__":
    main()
