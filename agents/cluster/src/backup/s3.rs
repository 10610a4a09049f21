//! The flags for S3-compatible buckets, and the snapshot locations that they resolve.

use std::path::Path;

use clap::Args;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::location::s3::S3Options;

use crate::host::environment::{Variables, process_variables};

/// The flags for access to S3-compatible buckets.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "S3")]
pub struct S3Args {
    /// URL of the S3-compatible service for s3:// locations [default: AWS_ENDPOINT_URL, otherwise
    /// Amazon S3]
    ///
    /// With an http:// URL, the snapshot is transferred without encryption.
    #[arg(long, value_name = "URL")]
    s3_endpoint: Option<String>,

    /// Region of the bucket [default: AWS_REGION]
    #[arg(long, value_name = "REGION")]
    s3_region: Option<String>,
}

impl S3Args {
    /// Resolves a file, a directory or an `s3://` URL, using these flags and the `AWS_*`
    /// environment variables.
    pub fn location(&self, name: &Path) -> Result<SnapshotLocation, SnapshotError> {
        self.location_with(name, process_variables())
    }

    /// Like [`Self::location`], with `variables` in place of the environment.
    pub fn location_with(
        &self,
        name: &Path,
        mut variables: Variables,
    ) -> Result<SnapshotLocation, SnapshotError> {
        variables.retain(|name, _| name.starts_with("AWS_"));
        SnapshotLocation::new(
            name,
            &S3Options {
                variables: variables.into_iter().collect(),
                endpoint: self.s3_endpoint.clone(),
                region: self.s3_region.clone(),
            },
        )
    }
}
