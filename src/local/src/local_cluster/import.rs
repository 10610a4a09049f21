//! `kontiki image`: imports the built-in images or image archives into the nodes of `kontiki up`.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use kontiki_cluster::host::paths::default_data_dir;
use kontiki_control::plural::counted;

use super::layout::Layout;
use crate::image::{DEMO_IMAGES, PAUSE_IMAGE, write_demo_file};
use crate::nodes::Testbed;

pub async fn run(args: ImageArgs) -> Result<()> {
    let work = move || match args.image {
        ImageCommand::Demo { output, data_dir } => import_demo(output.as_deref(), &data_dir),
        ImageCommand::Import { archives, data_dir } => {
            import_archives(&archives, &data_dir, |path, nodes| {
                println!("{}: imported on {}", path.display(), counted(nodes, "node"))
            })
        }
    };
    tokio::task::spawn_blocking(work)
        .await
        .context("importing images panicked")?
}

fn import_demo(output: Option<&Path>, data_dir: &Path) -> Result<()> {
    if let Some(output) = output {
        write_demo_file(output)?;
        println!(
            "wrote the OCI archive {} with {PAUSE_IMAGE}, {}",
            output.display(),
            DEMO_IMAGES.join(", ")
        );
    }
    let Some(nodes) = RunningNodes::running_in(data_dir)? else {
        println!("not imported: {}", no_nodes_message(data_dir));
        if output.is_none() {
            println!("to use the images on other nodes, write an OCI archive with --output FILE");
        }
        return Ok(());
    };
    nodes.import(write_demo_file)?;
    println!(
        "imported on {}; try: kubectl create deployment web --image={} --replicas=3 \
         --port=8080",
        counted(nodes.count, "node"),
        DEMO_IMAGES[0]
    );
    Ok(())
}

/// Calls `on_imported` with each archive and the number of nodes.
pub(super) fn import_archives(
    archives: &[PathBuf],
    data_dir: &Path,
    on_imported: fn(&Path, usize),
) -> Result<()> {
    let open = |path: &PathBuf| {
        File::open(path).with_context(|| format!("cannot read {}", path.display()))
    };
    let files: Vec<File> = archives.iter().map(open).collect::<Result<_>>()?;
    let nodes = RunningNodes::running_in(data_dir)?.with_context(|| no_nodes_message(data_dir))?;
    for (path, mut file) in archives.iter().zip(files) {
        let copy = |destination: &Path| {
            Ok(std::io::copy(&mut file, &mut File::create(destination)?).map(drop)?)
        };
        nodes.import(copy).with_context(|| {
            format!(
                "cannot import {} as an archive of `docker save`",
                path.display()
            )
        })?;
        on_imported(path, nodes.count);
    }
    Ok(())
}

fn no_nodes_message(data_dir: &Path) -> String {
    format!(
        "no cluster with real nodes is running in {} (simulated nodes accept any image)",
        data_dir.display()
    )
}

/// The real nodes of a cluster that `up` runs.
struct RunningNodes {
    layout: Layout,
    count: usize,
}

impl RunningNodes {
    fn running_in(data_dir: &Path) -> Result<Option<Self>> {
        if !data_dir.exists() {
            return Ok(None);
        }
        let layout = Layout::open(data_dir)?;
        let state = layout
            .load()?
            .filter(|state| state.runtime == "cri" && state.supervisor != 0);
        Ok(state.map(|state| Self {
            layout,
            count: state.nodes.len(),
        }))
    }

    /// Calls `write` to create a temporary archive where the nodes can read it, imports the
    /// archive, and deletes it.
    fn import(&self, write: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let dir = &self.layout.dir;
        let archive = tempfile::Builder::new()
            .prefix("import-")
            .suffix(".tar")
            .tempfile_in(dir)
            .context("cannot create a temporary image archive")?;
        write(archive.path())?;
        Ok(Testbed::plan(dir, self.count)?.import_image(archive.path())?)
    }
}

/// Arguments of `kontiki image`.
#[derive(Debug, Args)]
pub struct ImageArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub(crate) image: ImageCommand,
}

/// Subcommands of `kontiki image`.
#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import the built-in demo image into the nodes of `kontiki up`. It serves HTTP on port 8080
    /// and responds with its name
    Demo {
        /// Also write the demo and pause images to this OCI archive, for use on other nodes
        #[arg(long, value_name = "FILE")]
        output: Option<PathBuf>,

        /// Data directory of the cluster, as given to `kontiki up`
        #[arg(
            long,
            value_name = "DIR",
            default_value = default_data_dir(),
            env = "KONTIKI_DATA_DIR"
        )]
        data_dir: PathBuf,
    },
    /// Import archives from `docker save` or `podman save` into the running nodes of `kontiki up`
    Import {
        /// OCI or Docker image archives
        #[arg(required = true, value_name = "FILE")]
        archives: Vec<PathBuf>,

        /// Data directory of the cluster, as given to `kontiki up`
        #[arg(
            long,
            value_name = "DIR",
            default_value = default_data_dir(),
            env = "KONTIKI_DATA_DIR"
        )]
        data_dir: PathBuf,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_writes_file_only_with_output_flag() {
        let dir = tempfile::tempdir().unwrap();
        let output = dir.path().join("demo.tar");
        let missing_dir = dir.path().join("no-cluster");
        import_demo(None, &missing_dir).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        import_demo(Some(&output), &missing_dir).unwrap();
        assert!(output.exists() && !missing_dir.exists());
    }
}
