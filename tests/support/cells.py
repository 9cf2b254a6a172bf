"""Code that runs as a notebook's cell does: from no file, but with its source."""

import linecache
import uuid


def run_cell(source, names):
    file = f"<cell-{uuid.uuid4().hex}>"
    linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
    exec(compile(source, file, "exec", dont_inherit=True), names)
    return names
