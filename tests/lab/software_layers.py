"""Prints the layers of a Debian with the mail services and the named packages. Missing layers are built first."""

import sys
from functools import partial

from tests.lab.image import Images
from tests.lab.lab import top_folder

if __name__ == "__main__":
    images = Images(top_folder() / "images", partial(print, file=sys.stderr))
    print(*images.software(sys.argv[1:]), sep="\n")
