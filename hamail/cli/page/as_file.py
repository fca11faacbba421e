"""`hamailctl status --html` saves the status page as a file."""

import sys
from pathlib import Path

from hamail.admin.output_files import replace_regular_file
from hamail.cli.app import App
from hamail.cli.page import frame_feed, status_html
from hamail.core.model.status import Status


def save_page_html(app: App, file: Path) -> Status:
    """Save the status page as one HTML file. If hamaild does not answer, save an error page and then raise."""
    reader = frame_feed.FrameReader(app.socket)
    html = status_html.render_full_page(reader.read_frame()).encode()
    if str(file) == "-":
        try:
            sys.stdout.buffer.write(html)
            sys.stdout.buffer.flush()
        except BrokenPipeError:
            app.handle_broken_pipe()
    else:
        with app.abort_on_file_error(file):
            replace_regular_file(file, html)
    if reader.error is not None:
        raise reader.error
    assert reader.status is not None
    return reader.status
