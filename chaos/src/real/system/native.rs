//! Small C helpers, compiled on demand, for what safe Rust cannot do: an `LD_PRELOAD` clock shim,
//! `fsdown`, which shuts a file system down, and `stop-threads`.

use std::path::{Path, PathBuf};

use kontiki_local::host::tool::{self, ToolError};

const CLOCK_SOURCE: &str = include_str!("native/clock.c");
const FSDOWN_SOURCE: &str = include_str!("native/fsdown.c");
const STOP_THREADS_SOURCE: &str = include_str!("native/stop_threads.c");

fn compile(dir: &Path, source: &str, name: &str, flags: &[&str]) -> Result<PathBuf, ToolError> {
    let source_path = dir.join(format!("{name}.c"));
    let output_path = dir.join(name);
    tool::with_path(&source_path, std::fs::write(&source_path, source))?;
    let from = source_path.display().to_string();
    let to = output_path.display().to_string();
    let mut argv = vec!["cc", "-O2", "-Wall", "-o", &to, &from];
    argv.extend(flags);
    tool::run(&argv)?;
    Ok(output_path)
}

/// Compiles the clock shim as a shared object and returns its path.
///
/// # Errors
/// Fails if there is no C compiler.
pub(crate) fn build_clock_shim(dir: &Path) -> Result<PathBuf, ToolError> {
    compile(dir, CLOCK_SOURCE, "clock.so", &["-shared", "-fPIC"])
}

/// Compiles the helper that shuts a file system down and returns its path.
///
/// # Errors
/// Fails if there is no C compiler.
pub(crate) fn build_fsdown(dir: &Path) -> Result<PathBuf, ToolError> {
    compile(dir, FSDOWN_SOURCE, "fsdown", &[])
}

/// Compiles the helper that stops some threads of a process, unless it exists, and returns its path.
///
/// # Errors
/// Fails if there is no C compiler.
pub(crate) fn build_stop_threads(dir: &Path) -> Result<PathBuf, ToolError> {
    let name = "stop-threads";
    if dir.join(name).exists() {
        return Ok(dir.join(name));
    }
    compile(dir, STOP_THREADS_SOURCE, name, &[])
}

/// The file that the clock shim maps to control one host's wall clock.
///
/// It holds three 64-bit values: a temporary offset, the number of clock reads that were shifted,
/// and a permanent offset.
#[derive(Clone, Debug)]
pub(crate) struct ClockPage {
    path: PathBuf,
}

impl ClockPage {
    /// Creates the file with zero offsets.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn create(path: PathBuf) -> Result<Self, ToolError> {
        tool::with_path(&path, std::fs::write(&path, [0_u8; 4096]))?;
        Ok(Self { path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the temporary offset, which takes effect immediately.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn set_offset(&self, ms: i64) -> Result<(), ToolError> {
        self.write_offset(0, ms)
    }

    /// Sets the permanent offset, to which the temporary offset is added.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn set_permanent_offset(&self, ms: i64) -> Result<(), ToolError> {
        self.write_offset(16, ms)
    }

    /// Returns the environment variables that make a process use this clock.
    pub(crate) fn env_vars(&self, shim: &Path) -> Vec<(String, String)> {
        [("LD_PRELOAD", shim), ("KONTIKI_CHAOS_CLOCK", &self.path)]
            .map(|(name, path)| (name.into(), path.display().to_string()))
            .into()
    }

    fn write_offset(&self, position: u64, ms: i64) -> Result<(), ToolError> {
        use std::os::unix::fs::FileExt as _;
        let file = tool::with_path(
            &self.path,
            std::fs::File::options().write(true).open(&self.path),
        )?;
        tool::with_path(
            &self.path,
            file.write_all_at(&ms.saturating_mul(1_000_000).to_ne_bytes(), position),
        )
    }

    /// Returns how many clock reads have returned a shifted time.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub(crate) fn shifted_reads(&self) -> Result<u64, ToolError> {
        let bytes = tool::with_path(&self.path, std::fs::read(&self.path))?;
        Ok(bytes
            .get(8..16)
            .and_then(|b| b.try_into().ok())
            .map_or(0, u64::from_ne_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_shim_shifts_the_wall_clock() {
        if !kontiki_skip::have("cc") {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let shim = build_clock_shim(dir.path()).unwrap();
        let page = ClockPage::create(dir.path().join("page")).unwrap();
        page.set_offset(3_600_000).unwrap();
        let date = |shimmed: bool| -> i64 {
            let mut command = std::process::Command::new("date");
            command.arg("+%s");
            if shimmed {
                command
                    .env("LD_PRELOAD", &shim)
                    .env("KONTIKI_CHAOS_CLOCK", page.path());
            }
            String::from_utf8(command.output().unwrap().stdout)
                .unwrap()
                .trim()
                .parse()
                .unwrap()
        };
        let ahead = date(true) - date(false);
        assert!((3_540..3_660).contains(&ahead), "{ahead}");
        assert!(page.shifted_reads().unwrap() > 0);
        page.set_permanent_offset(-3_600_000).unwrap();
        assert!(
            (date(true) - date(false)).abs() < 60,
            "the two offsets add up"
        );
        page.set_permanent_offset(0).unwrap();
        page.set_offset(0).unwrap();
        assert!((date(true) - date(false)).abs() < 60);
    }
}
