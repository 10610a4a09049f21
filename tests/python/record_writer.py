"""Appends records `NODE/WRITER NUMBER` to /data/records, and logs each to a FIFO after its fsync.

It survives I/O errors and logs them too, so that a writer that outlives its access is noticed.
"""

import itertools
import os
import signal
import time

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
writer = f"{os.environ['NODE']}/{os.urandom(4).hex()}"
acks = os.open("/log/acks.fifo", os.O_WRONLY)
for number in itertools.count():
    line = f"{writer} {number}\n"
    try:
        with open("/data/records", "a") as records:
            records.write(line)
            records.flush()
            os.fsync(records.fileno())
        # Leaves dirty data and metadata in the node's cache.
        with open(f"/data/unsynced-{number % 50}-{writer[-1]}", "a") as unsynced:
            unsynced.write(line)
    except OSError as error:
        line = f"{writer} failed: {error}\n"
    os.write(acks, line.encode())
    time.sleep(0.05)
