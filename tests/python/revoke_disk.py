"""Makes all further I/O fail on each loop device whose backing file's path contains argv[1].

It moves the device's offset past the end of the file, so that its size becomes 0. `losetup` cannot
do that to a device that is in use.
"""

import fcntl
import glob
import struct
import sys

LOOP_SET_STATUS64, LOOP_GET_STATUS64 = 0x4C04, 0x4C05
STATUS_BYTES, OFFSET_FIELD = 232, 24


def matches(backing_file):
    try:
        with open(backing_file) as path:
            return sys.argv[1] in path.read()
    except OSError:
        return False


for backing_file in filter(matches, glob.glob("/sys/block/loop*/loop/backing_file")):
    with open("/dev/" + backing_file.split("/")[3], "rb") as device:
        # Until it was opened, the device could be released and given to someone else.
        if matches(backing_file):
            status = bytearray(STATUS_BYTES)
            fcntl.ioctl(device, LOOP_GET_STATUS64, status)
            struct.pack_into("Q", status, OFFSET_FIELD, 1 << 62)
            fcntl.ioctl(device, LOOP_SET_STATUS64, status)
