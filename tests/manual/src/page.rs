//! Reads the steps of a page from its code blocks and comments.
//!
//! In a `console` block, a command follows the prompt `$ ` of the workstation, or the prompt of
//! another machine, such as `c1$ `. It continues after `\` and to the end of a here-document. The
//! lines up to the next prompt are its output. It must succeed, unless it ends with `# fails`.
//!
//! A block whose info string has `file=PATH` or `file=MACHINE:PATH` is written to that file.
//!
//! Comments hold what a reader does without being told:
//!
//! | Comment | Meaning |
//! |---|---|
//! | `$ COMMAND`, on one or more lines | Runs these commands, for example to wait |
//! | `let WORD = $ COMMAND` | Replaces `WORD` in later steps with the command's output |
//! | `after PAGE` | Runs the steps of another page |
//! | `not run: REASON` | Skips the next block |
//!
//! In a comment, `$OUTPUT` names a file with the output of the last visible command.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context as _, Result, bail, ensure};
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TextMergeWithOffset};
use regex::Regex;

const DEFAULT_MACHINE: &str = "workstation";

static PROMPT: LazyLock<Regex> = LazyLock::new(|| regex(r"^([a-z][a-z0-9-]*)?\$ (.*)"));
static HERE_DOCUMENT: LazyLock<Regex> = LazyLock::new(|| regex(r"[^<]<<'?([A-Z]+)"));

pub(crate) fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern should be valid")
}

/// A shell command of a page.
#[derive(Debug, PartialEq)]
pub struct Step {
    /// `PAGE:LINE` of the block or comment.
    pub location: String,
    pub machine: String,
    pub command: String,
    pub shown_output: Vec<String>,
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    Visible,
    Hidden,
    /// The output replaces this word in later steps.
    Defines(String),
    NotRun,
}

/// Returns the steps of a page, including those of the pages that it runs after.
///
/// # Errors
/// Fails if a page cannot be read, or has a block or a comment that is not understood.
pub fn steps(path: &Path) -> Result<Vec<Step>> {
    let text = std::fs::read_to_string(path);
    parse(path, &text.with_context(|| path.display().to_string())?)
}

fn parse(path: &Path, text: &str) -> Result<Vec<Step>> {
    let mut page = Page {
        path: path.to_owned(),
        ..Page::default()
    };
    let mut events = TextMergeWithOffset::new(Parser::new(text).into_offset_iter());
    while let Some((event, range)) = events.next() {
        let line = text[..range.start].split('\n').count();
        page.location = format!("{}:{line}", path.display());
        match event {
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(info))) => match events.next() {
                Some((Event::Text(body), _)) => page.add_block(&info, &body),
                _ => Ok(()),
            },
            Event::Start(Tag::HtmlBlock) => page.add_html(text[range].trim()),
            _ => Ok(()),
        }
        .with_context(|| page.location.clone())?;
    }
    Ok(page.steps)
}

#[derive(Default)]
struct Page {
    path: PathBuf,
    location: String,
    skips_next_block: bool,
    steps: Vec<Step>,
}

impl Page {
    fn add_block(&mut self, info: &str, body: &str) -> Result<()> {
        let is_skipped = std::mem::take(&mut self.skips_next_block);
        if let Some((_, target)) = info.split_once(" file=") {
            let (machine, file) = target.split_once(':').unwrap_or(("", target));
            let write = format!("install -Dm600 /dev/stdin {file} <<'ENDOFFILE'\n{body}ENDOFFILE");
            return self.add_commands(&format!("{machine}$ {write}"), &Kind::Hidden);
        }
        match info {
            "console" if is_skipped => self.add_commands(body, &Kind::NotRun),
            "console" => self.add_commands(body, &Kind::Visible),
            "" | "sh" | "bash" | "shell" => {
                bail!("mark commands as `console`, and output as `text`")
            }
            _ => Ok(()),
        }
    }

    fn add_html(&mut self, html: &str) -> Result<()> {
        let Some(comment) = html.strip_prefix("<!--") else {
            return Ok(());
        };
        let comment = comment.trim_end_matches("-->").trim();
        if comment.starts_with("not run: ") {
            self.skips_next_block = true;
        } else if let Some(page) = comment.strip_prefix("after ") {
            self.steps.extend(steps(&self.path.with_file_name(page))?);
        } else if let Some(definition) = comment.strip_prefix("let ") {
            let (word, command) = definition.split_once(" = ").context("`let` needs ` = `")?;
            self.add_commands(command, &Kind::Defines(word.to_owned()))?;
        } else {
            self.add_commands(comment, &Kind::Hidden)?;
        }
        Ok(())
    }

    fn add_commands(&mut self, text: &str, kind: &Kind) -> Result<()> {
        let mut lines = text.lines().peekable();
        while let Some(line) = lines.next() {
            let Some(prompt) = PROMPT.captures(line) else {
                bail!("{line:?} does not start with a prompt");
            };
            let mut command = prompt[2].to_owned();
            while is_incomplete(&command) {
                command += "\n";
                command += lines.next().context("the command does not end")?;
            }
            let output = std::iter::from_fn(|| lines.next_if(|line| !PROMPT.is_match(line)));
            let shown_output: Vec<_> = output.map(str::to_owned).collect();
            ensure!(
                *kind != Kind::Hidden || shown_output.is_empty(),
                "each command in a comment must start its line with a prompt"
            );
            let machine = prompt.get(1).map_or(DEFAULT_MACHINE, |name| name.as_str());
            self.steps.push(Step {
                location: self.location.clone(),
                machine: machine.to_owned(),
                command,
                shown_output,
                kind: kind.clone(),
            });
        }
        Ok(())
    }
}

fn is_incomplete(command: &str) -> bool {
    match HERE_DOCUMENT.captures(command) {
        Some(start) => command.lines().last() != Some(&start[1]),
        None => command.ends_with('\\'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Vec<Step>> {
        parse(Path::new("page.md"), text)
    }

    #[test]
    fn commands_continue_and_own_the_lines_up_to_the_next_prompt() {
        let text = "1. Run:\n\n   ```console\n   c1$ a \\\n     b\n   out\n   $ cat <<EOF\n   $ x\n   EOF\n   ```";
        let [first, second] = &parsed(text).unwrap()[..] else {
            panic!("expected two steps")
        };
        assert_eq!(first.location, "page.md:3");
        assert_eq!(first.machine, "c1");
        assert_eq!(first.command, "a \\\n  b");
        assert_eq!(first.shown_output, ["out"]);
        assert_eq!(second.machine, DEFAULT_MACHINE);
        assert_eq!(second.command, "cat <<EOF\n$ x\nEOF");
    }

    #[test]
    fn comment_skips_only_the_next_block() {
        let block = "```console\n$ a\n```\n";
        let text = format!("<!-- not run: why -->\n{block}{block}<!-- let A = $ b -->\n");
        let kinds: Vec<_> = parsed(&text).unwrap().into_iter().map(|s| s.kind).collect();
        assert_eq!(
            kinds,
            [Kind::NotRun, Kind::Visible, Kind::Defines("A".into())]
        );
    }

    #[test]
    fn commands_cannot_escape_the_test_by_mistake() {
        for text in [
            "```\n$ a\n```",
            "```console\na\n```",
            "```console\n$ cat <<EOF\n$ b\n```",
            "<!-- not run -->",
            "<!-- $ a\n  $ b -->",
        ] {
            parsed(text).expect_err(text);
        }
    }
}
