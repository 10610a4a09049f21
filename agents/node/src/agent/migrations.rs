//! [`MIGRATIONS`]: the state that earlier releases left on a node, and how each becomes today's.
//!
//! They run at each start, before anything reads that state, because the node may have been rolled
//! back in between. So each must be safe to interrupt and to repeat, and the previous release must
//! understand its result.
//!
//! State that a running container or a CSI driver depends on, or that the disk alone cannot
//! complete, is not listed here: its reader handles it, and says why.

use std::io;

use crate::host::paths::RootDir;
use crate::host::permissions;
use crate::volumes;

struct Migration {
    /// What was written, and by which releases.
    old_form: &'static str,
    /// An error keeps the agent from starting.
    run: fn(&RootDir) -> io::Result<()>,
}

const MIGRATIONS: &[Migration] = &[
    Migration {
        old_form: "0.2.0 and 0.3.0: records of CSI volumes without a boot ID",
        run: volumes::add_missing_boot_ids,
    },
    Migration {
        old_form: "0.1.0 to 0.4.0: files that other users of the host can read",
        run: restrict_private_data,
    },
];

/// Runs all migrations. Blocks on file I/O.
pub(super) fn run(root_dir: &RootDir) -> io::Result<()> {
    MIGRATIONS
        .iter()
        .try_for_each(|Migration { old_form, run }| {
            run(root_dir).map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!("cannot migrate the state of {old_form}: {error}"),
                )
            })
        })
}

/// These are volumes, logs and checkpoints, which can have hashes of credentials and the parameters
/// of volumes.
fn restrict_private_data(root_dir: &RootDir) -> io::Result<()> {
    [
        "volumes",
        "logs",
        "drivers",
        "device-drivers",
        "image-pulls.json",
    ]
    .into_iter()
    .try_for_each(|name| permissions::make_private(&root_dir.data_dir().join(name)))
}
