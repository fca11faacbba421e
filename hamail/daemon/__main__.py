"""The console script hamaild. Started as its unit does, it runs without click, which would stay in memory."""

import sys
from pathlib import Path

from hamail.daemon.main import prepare, run


def main() -> None:
    match sys.argv[1:]:
        case ["--config", config]:
            run(*prepare(Path(config)))
        case _:
            from hamail.daemon import options

            options.main()


if __name__ == "__main__":
    main()
