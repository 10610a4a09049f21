//! The FUSE request handlers of the fault-injecting file system.
//!
//! Kernel caching is disabled (direct I/O and a TTL of zero for entries), so that after a power
//! loss the kernel sees the durable state instead of cached data.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use parking_lot::MutexGuard;

use super::Shared;
use super::inodes::{DirEntries, FileData, Inode, InodeKind, InodeTable};

/// A TTL of zero, so that the kernel does not cache entries or attributes.
const CACHE_TTL: Duration = Duration::ZERO;

/// The capacity that `statfs` reports.
const CAPACITY_BYTES: u64 = 8 << 30;
const BLOCK_BYTES: u32 = 4096;

pub(super) struct FuseHandler {
    pub(super) shared: Arc<Shared>,
    pub(super) open_flags: FopenFlags,
}

impl FuseHandler {
    fn inodes(&self) -> MutexGuard<'_, InodeTable> {
        self.shared.inodes.lock()
    }

    fn attr(inodes: &InodeTable, ino: u64) -> Result<FileAttr, Errno> {
        let inode = inodes.nodes.get(&ino).ok_or(Errno::ENOENT)?;
        let (kind, size) = match &inode.kind {
            InodeKind::File(bytes) => (FileType::RegularFile, bytes.data.len() as u64),
            InodeKind::Dir { .. } => (FileType::Directory, u64::from(BLOCK_BYTES)),
            InodeKind::Link(target) => (FileType::Symlink, target.len() as u64),
        };
        Ok(FileAttr {
            ino: INodeNo(ino),
            size,
            blocks: size.div_ceil(512),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm: inode.mode,
            nlink: 1,
            uid: inode.uid,
            gid: inode.gid,
            rdev: 0,
            blksize: BLOCK_BYTES,
            flags: 0,
        })
    }

    fn create_inode(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        kind: InodeKind,
    ) -> Result<FileAttr, Errno> {
        let mut inodes = self.inodes();
        if inodes.find(parent.0, name).is_some() {
            return Err(Errno::EEXIST);
        }
        let mode = u16::try_from(mode & 0o7777).unwrap_or(0o644);
        let inode = Inode {
            mode,
            uid: req.uid(),
            gid: req.gid(),
            kind,
        };
        let ino = inodes.add(parent.0, name, inode).ok_or(Errno::ENOTDIR)?;
        Self::attr(&inodes, ino)
    }

    fn remove(&self, parent: INodeNo, name: &OsStr, is_dir: bool) -> Result<(), Errno> {
        let mut inodes = self.inodes();
        let ino = inodes.find(parent.0, name).ok_or(Errno::ENOENT)?;
        match inodes.names(ino) {
            Some(_) if !is_dir => return Err(Errno::EISDIR),
            Some(names) if !names.is_empty() => return Err(Errno::ENOTEMPTY),
            None if is_dir => return Err(Errno::ENOTDIR),
            _ => {}
        }
        // Keep the inode: open handles still use it, and the durable directory may still refer to
        // it.
        inodes
            .names_mut(parent.0)
            .ok_or(Errno::ENOTDIR)?
            .remove(name);
        Ok(())
    }

    fn rename_entry(
        &self,
        from: (INodeNo, &OsStr),
        to: (INodeNo, &OsStr),
        flags: RenameFlags,
    ) -> Result<(), Errno> {
        let mut inodes = self.inodes();
        let ino = inodes.find(from.0.0, from.1).ok_or(Errno::ENOENT)?;
        if !flags.is_empty() && flags != RenameFlags::RENAME_NOREPLACE {
            return Err(Errno::EINVAL);
        }
        if let Some(existing) = inodes.find(to.0.0, to.1) {
            if flags == RenameFlags::RENAME_NOREPLACE {
                return Err(Errno::EEXIST);
            }
            if inodes
                .names(existing)
                .is_some_and(|names| !names.is_empty())
            {
                return Err(Errno::ENOTEMPTY);
            }
        }
        inodes
            .names_mut(from.0.0)
            .ok_or(Errno::ENOTDIR)?
            .remove(from.1);
        inodes
            .names_mut(to.0.0)
            .ok_or(Errno::ENOTDIR)?
            .insert(to.1.to_owned(), ino);
        Ok(())
    }

    /// Handles `fsync`, applying the faults that are currently enabled.
    fn sync(&self, ino: u64) -> Result<(), Errno> {
        self.shared.wait_while_stalled();
        let faults = self.shared.active_faults();
        let counters = &self.shared.counters;
        if !faults.fsync_delay.is_zero() {
            counters.slow.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(faults.fsync_delay);
        }
        if faults.fsync_eio {
            counters.fsync_eio.fetch_add(1, Ordering::Relaxed);
            self.inodes().fail_sync(ino);
            return Err(Errno::EIO);
        }
        if faults.lying_fsync {
            counters.lying_fsync.fetch_add(1, Ordering::Relaxed);
            return Ok(());
        }
        self.inodes().sync(ino);
        Ok(())
    }

    /// Waits out a stall or a delay, then fails with ENOSPC if the disk is full and the file would
    /// grow to `len`.
    fn ensure_space(&self, ino: u64, len: usize) -> Result<(), Errno> {
        self.shared.wait_while_stalled();
        let delay = self.shared.active_faults().write_delay;
        if !delay.is_zero() {
            self.shared.counters.slow.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(delay);
        }
        let grows = self
            .inodes()
            .file_mut(ino)
            .is_some_and(|bytes| bytes.data.len() < len);
        if grows && self.shared.active_faults().full {
            self.shared.counters.full.fetch_add(1, Ordering::Relaxed);
            return Err(Errno::ENOSPC);
        }
        Ok(())
    }

    fn write_at(&self, ino: u64, offset: u64, data: &[u8]) -> Result<u32, Errno> {
        let offset = usize::try_from(offset).map_err(|_| Errno::EINVAL)?;
        self.ensure_space(ino, offset + data.len())?;
        self.inodes()
            .file_mut(ino)
            .ok_or(Errno::ENOENT)?
            .write(offset, data);
        u32::try_from(data.len()).map_err(|_| Errno::EINVAL)
    }

    fn resize(&self, ino: u64, size: u64) -> Result<(), Errno> {
        let size = usize::try_from(size).map_err(|_| Errno::EINVAL)?;
        self.ensure_space(ino, size)?;
        self.inodes()
            .file_mut(ino)
            .ok_or(Errno::EISDIR)?
            .resize(size);
        Ok(())
    }
}

/// Evaluates `$good` if `$outcome` is `Ok`, and otherwise replies with the error.
macro_rules! reply_with {
    ($reply:expr, $outcome:expr, $value:pat => $good:expr) => {
        match $outcome {
            Ok($value) => $good,
            Err(e) => $reply.error(e),
        }
    };
}

impl Filesystem for FuseHandler {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.shared.wait_while_lookups_stall();
        let inodes = self.inodes();
        let found = inodes
            .find(parent.0, name)
            .ok_or(Errno::ENOENT)
            .and_then(|ino| Self::attr(&inodes, ino));
        reply_with!(reply, found, attr => reply.entry(&CACHE_TTL, &attr, Generation(0)));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attr = Self::attr(&self.inodes(), ino.0);
        reply_with!(reply, attr, attr => reply.attr(&CACHE_TTL, &attr));
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        if let Some(size) = size
            && let Err(e) = self.resize(ino.0, size)
        {
            return reply.error(e);
        }
        let mut inodes = self.inodes();
        if let Some(inode) = inodes.nodes.get_mut(&ino.0) {
            inode.mode = mode
                .and_then(|m| u16::try_from(m & 0o7777).ok())
                .unwrap_or(inode.mode);
            inode.uid = uid.unwrap_or(inode.uid);
            inode.gid = gid.unwrap_or(inode.gid);
        }
        let attr = Self::attr(&inodes, ino.0);
        reply_with!(reply, attr, attr => reply.attr(&CACHE_TTL, &attr));
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        let inodes = self.inodes();
        match inodes.nodes.get(&ino.0).map(|n| &n.kind) {
            Some(InodeKind::Link(to)) => reply.data(to.as_encoded_bytes()),
            _ => reply.error(Errno::EINVAL),
        }
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        let kind = InodeKind::Dir {
            names: DirEntries::new(),
            synced: DirEntries::new(),
        };
        let created = self.create_inode(req, parent, name, mode & !umask, kind);
        reply_with!(reply, created, attr => reply.entry(&CACHE_TTL, &attr, Generation(0)));
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        let created = self.create_inode(
            req,
            parent,
            name,
            0o777,
            InodeKind::Link(target.as_os_str().to_owned()),
        );
        reply_with!(reply, created, attr => reply.entry(&CACHE_TTL, &attr, Generation(0)));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_with!(reply, self.remove(parent, name, false), () => reply.ok());
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_with!(reply, self.remove(parent, name, true), () => reply.ok());
    }

    fn link(
        &self,
        _: &Request,
        ino: INodeNo,
        newparent: INodeNo,
        newname: &OsStr,
        reply: ReplyEntry,
    ) {
        let mut inodes = self.inodes();
        if inodes.find(newparent.0, newname).is_some() {
            return reply.error(Errno::EEXIST);
        }
        let Some(names) = inodes.names_mut(newparent.0) else {
            return reply.error(Errno::ENOTDIR);
        };
        names.insert(newname.to_owned(), ino.0);
        let attr = Self::attr(&inodes, ino.0);
        reply_with!(reply, attr, attr => reply.entry(&CACHE_TTL, &attr, Generation(0)));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        reply_with!(reply, self.rename_entry((parent, name), (newparent, newname), flags), () => reply.ok());
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(0), self.open_flags);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _: i32,
        reply: ReplyCreate,
    ) {
        let created = self.create_inode(
            req,
            parent,
            name,
            mode & !umask,
            InodeKind::File(FileData::default()),
        );
        reply_with!(reply, created, attr => reply.created(&CACHE_TTL, &attr, Generation(0), FileHandle(0), self.open_flags));
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut inodes = self.inodes();
        match inodes.file_mut(ino.0) {
            Some(bytes) => {
                reply.data(bytes.read(usize::try_from(offset).unwrap_or(usize::MAX), size as usize))
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        reply_with!(reply, self.write_at(ino.0, offset, data), n => reply.written(n));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_with!(reply, self.sync(ino.0), () => reply.ok());
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_with!(reply, self.sync(ino.0), () => reply.ok());
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        self.shared.wait_while_lookups_stall();
        let inodes = self.inodes();
        let Some(names) = inodes.names(ino.0) else {
            return reply.error(Errno::ENOTDIR);
        };
        let dots = [(OsStr::new("."), ino.0), (OsStr::new(".."), ino.0)];
        let entries = dots
            .into_iter()
            .chain(names.iter().map(|(name, ino)| (name.as_os_str(), *ino)));
        for (index, (name, ino)) in entries
            .enumerate()
            .skip(usize::try_from(offset).unwrap_or(usize::MAX))
        {
            let kind = Self::attr(&inodes, ino).map_or(FileType::RegularFile, |attr| attr.kind);
            if reply.add(INodeNo(ino), index as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let used = if self.shared.active_faults().full {
            CAPACITY_BYTES
        } else {
            self.inodes().used_bytes().min(CAPACITY_BYTES)
        };
        let total = CAPACITY_BYTES / u64::from(BLOCK_BYTES);
        let free = (CAPACITY_BYTES - used) / u64::from(BLOCK_BYTES);
        reply.statfs(
            total,
            free,
            free,
            1 << 20,
            1 << 20,
            BLOCK_BYTES,
            255,
            BLOCK_BYTES,
        );
    }
}
