//! Runs the commands of the pages that a new user follows. `make release` runs those of all pages.

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::take_turn;
use kontiki_wait::TIMEOUT;

use crate::chaos::can_run_containers;
use crate::tidy::repo_root;

fn run_page(page: &str) -> anyhow::Result<()> {
    if !can_run_containers() {
        return Ok(());
    }
    take_turn();
    kontiki_manual::run_page(&repo_root().join(page), &kontiki_binary(), TIMEOUT)
}

#[test]
fn readme_works_as_written() -> anyhow::Result<()> {
    run_page("README.md")
}

#[test]
fn tutorial_works_as_written() -> anyhow::Result<()> {
    run_page("docs/start/tutorial.md")
}

#[test]
fn installation_works_as_written() -> anyhow::Result<()> {
    run_page("docs/start/installation.md")
}
