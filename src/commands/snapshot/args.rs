//! The subcommands and flags of `kontiki snapshot`.

use clap::Args;
use clap::Subcommand;
use clap::ValueEnum;
use kontiki_cli::write_out_alias;
use kontiki_cluster::backup::point::parse_restore_point;
use kontiki_cluster::backup::s3::S3Args;
use kontiki_cluster::client::etcd::Credentials;
use kontiki_cluster::client::etcd::RemoteArgs;
use kontiki_machinery::duration_flags::parse_interval;
use kontiki_store::snapshot::changes::RestorePoint;
use std::path::PathBuf;
use std::time::Duration;

/// Arguments of `kontiki snapshot`.
#[derive(Debug, Args)]
pub(crate) struct SnapshotArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
}

/// Subcommands of `kontiki snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a snapshot of a running Kontiki or etcd store
    ///
    /// The file has etcd's snapshot format: etcdctl and etcdutl can read it, and etcd can be
    /// restored from it. It is consistent as of one revision, and contains every write that was
    /// acknowledged before the command started. The store keeps serving meanwhile. The snapshot is
    /// written to FILE.part, and replaces FILE only once it is complete, its hash matches and it
    /// has been synced to disk.
    ///
    /// With s3://BUCKET/NAME, the snapshot is streamed to an S3-compatible bucket as a multipart
    /// upload, without a local file. The object appears only when it is complete and its hash
    /// matches; otherwise the parts are deleted. They are left behind after kill -9, so give the
    /// bucket a lifecycle rule for incomplete uploads. As with the AWS tools, credentials come from
    /// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, a web identity, or a
    /// container role. For a service with a private CA, set SSL_CERT_FILE.
    ///
    /// Examples:
    ///
    ///   kontiki snapshot save backup.db --endpoints https://10.0.0.1:2379 \
    ///     --cacert ca.pem --cert me.pem --key me-key.pem
    ///   kontiki snapshot save /var/backups/kontiki --every 1h --keep 48
    ///   kontiki snapshot save s3://backups/kontiki --every 1h --keep 48 \
    ///     --s3-endpoint https://minio.example:9000
    #[command(verbatim_doc_comment)]
    Save(SaveArgs),
    /// Show the hash, revision, number of keys, size and storage version of a snapshot
    Status(StatusArgs),
    /// Restore a Kontiki or etcd snapshot into the data directory of a new cluster's member
    ///
    /// Restore every member of the new cluster from the same file, each with its own --name but the
    /// same --initial-cluster, --initial-cluster-token and --revision. Then start all members.
    /// Any other member must be added to the cluster and start with an empty data directory.
    ///
    /// The revision is raised to the current time in microseconds, and the earlier history is
    /// marked as compacted. This makes API servers and controllers list again. Otherwise the
    /// cluster would reuse revisions that they have seen since the snapshot was taken, and they
    /// would wait for changes that never come. `--bump-revision 0` keeps all revisions as they are
    /// in the snapshot, as etcd does by default. Do not use that for a Kubernetes cluster.
    ///
    /// Example:
    ///
    ///   kontiki snapshot restore backup.db --data-dir /var/lib/kontiki --name a \
    ///     --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380 \
    ///     --revision 1798835551394023
    #[command(verbatim_doc_comment)]
    Restore(RestoreArgs),
    /// Migrate from a running etcd: save a snapshot of it and restore that snapshot
    ///
    /// First stop all clients that write to etcd, such as API servers: writes after the snapshot
    /// are not migrated. Keys with their revisions and versions, leases, history, users and roles
    /// are imported. See `kontiki snapshot restore --help` for how the current revision changes.
    ///
    /// Example:
    ///
    ///   kontiki snapshot import --from-etcd https://10.0.0.1:2379 \
    ///     --cacert ca.pem --cert c.pem --key k.pem --data-dir /var/lib/kontiki
    #[command(verbatim_doc_comment)]
    Import(ImportArgs),
}

/// Arguments of `kontiki snapshot save`.
#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// Destination: a file or s3://BUCKET/NAME or, with --every, a directory or s3://BUCKET/PREFIX
    #[arg(value_name = "FILE|DIR")]
    pub(crate) to: PathBuf,

    #[command(flatten)]
    pub(crate) remote: RemoteArgs,

    /// Keep running, and save a snapshot at this interval, such as 30m, 1h or 1d
    ///
    /// Files are named snapshot-TIME.db, with the time in UTC. A failed save is reported, and
    /// retried at the next interval.
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    pub(crate) every: Option<Duration>,

    /// With --every, keep only the newest N snapshots
    ///
    /// Older snapshots are deleted after a new one has been saved. Only files with the names that
    /// --every generates are ever deleted.
    #[arg(
        long,
        value_name = "N",
        requires = "every",
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    pub(crate) keep: Option<u32>,

    /// Accept the state of a member without a quorum, which can lack acknowledged writes
    #[arg(long, conflicts_with = "every")]
    pub(crate) allow_stale: bool,

    #[command(flatten)]
    pub(crate) s3: S3Args,
}

/// The output format of `kontiki snapshot status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OutputFormat {
    /// One line of comma-separated values
    // `simple` is etcdutl's name for it.
    #[value(alias = "simple")]
    Text,
    /// A table
    Table,
    /// JSON, with the same field names as etcdctl
    Json,
}

/// Arguments of `kontiki snapshot status`.
#[derive(Debug, Args)]
#[command(mut_arg("output", write_out_alias))]
pub(crate) struct StatusArgs {
    /// Snapshot file, or s3://BUCKET/NAME, which is first downloaded to the temporary directory
    /// (TMPDIR)
    pub(crate) file: PathBuf,

    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Text)]
    pub(crate) output: OutputFormat,

    /// Do not verify the snapshot's hash. Required for a file that was copied from an etcd data
    /// directory, which has no hash
    #[arg(long)]
    pub(crate) skip_hash_check: bool,

    #[command(flatten)]
    pub(crate) s3: S3Args,
}

/// The flags that describe the restored member and its new cluster.
#[derive(Debug, Args)]
pub(crate) struct NewMemberArgs {
    /// Data directory to restore into, which you then pass to `kontiki store` or `kontiki server`.
    /// It must not contain a store yet
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,

    /// Name of the restored member
    #[arg(long, default_value = "default")]
    pub(crate) name: String,

    /// All members of the new cluster, as comma-separated NAME=PEER_URL pairs [default: only this
    /// member]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) initial_cluster: Vec<String>,

    /// Token that distinguishes the new cluster from other clusters with the same URLs
    #[arg(long, value_name = "TOKEN", default_value = "kontiki")]
    pub(crate) initial_cluster_token: String,

    /// Peer URLs of this member, used if --initial-cluster is not given
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "http://127.0.0.1:2380"
    )]
    pub(crate) initial_advertise_peer_urls: Vec<String>,

    /// Revision at which the new cluster starts. For several members, give all the same output of
    /// `date +%s%6N`, and a new one for each restore [default: the current time in microseconds]
    #[arg(long, value_name = "N", conflicts_with = "bump_revision")]
    pub(crate) revision: Option<u64>,

    /// Amount by which to raise the snapshot's revision, as in etcd. Two restores of one snapshot
    /// with the same amount use the same revisions
    #[arg(long, value_name = "N")]
    pub(crate) bump_revision: Option<u64>,

    /// Mark the history before the raised revision as compacted. Required if the revision is raised
    /// [default: true, unless --bump-revision is 0]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub(crate) mark_compacted: Option<bool>,
}

/// Arguments of `kontiki snapshot restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Snapshot file, or s3://BUCKET/NAME, which is temporarily downloaded to the data directory.
    /// With --at, the directory or s3://BUCKET/PREFIX of a server's backups
    pub(crate) file: PathBuf,

    /// Restore the state at this time, such as 2027-01-01T09:30:00Z, an age such as 10m, or
    /// `latest`
    #[arg(long, value_name = "TIME", value_parser = parse_restore_point)]
    pub(crate) at: Option<RestorePoint>,

    #[command(flatten)]
    pub(crate) member: NewMemberArgs,

    /// Do not verify the snapshot's hash. Required for a file that was copied from an etcd data
    /// directory (member/snap/db), which has no hash
    #[arg(long)]
    pub(crate) skip_hash_check: bool,

    #[command(flatten)]
    pub(crate) s3: S3Args,
}

/// Arguments of `kontiki snapshot import`.
#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Comma-separated endpoints of the running etcd. If one fails, the next is tried
    #[arg(long, value_name = "LIST", value_delimiter = ',', required = true)]
    pub(crate) from_etcd: Vec<String>,

    #[command(flatten)]
    pub(crate) credentials: Credentials,

    #[command(flatten)]
    pub(crate) member: NewMemberArgs,
}
