//! The manual against the command line: every `kontiki …` that README.md and the pages of docs/ show is one that this binary understands.

use std::path::Path;

use clap::Parser as _;

use crate::cli::Cli;

/// The lines of code blocks that call `kontiki`, without comments, as a shell would split them.
fn commands(text: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    let mut code = false;
    for line in text.lines() {
        if line.starts_with("```") {
            code = !code;
        } else if let (true, Some(rest)) = (code, line.trim().strip_prefix("kontiki ")) {
            found.push(words(rest));
        }
    }
    found
}

/// Enough of a shell: quotes, comments, and the end of a command at a pipe.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut quote) = (vec![String::from("kontiki")], None);
    let mut word: Option<String> = None;
    for c in line.chars() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#' | '|') if word.is_none() => break,
            (None, ' ') => words.extend(word.take()),
            _ => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}

#[test]
fn every_command_of_the_manual_is_one() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let pages = std::fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let (mut seen, mut wrong) = (0, Vec::new());
    for page in pages.chain([root.join("README.md")]) {
        for words in commands(&std::fs::read_to_string(&page).unwrap()) {
            seen += 1;
            let words_of = words.iter().map(Into::into);
            if let Err(error) = Cli::try_parse_from(crate::store::args::command_line(words_of))
                && error.use_stderr()
            {
                wrong.push(format!("{}: {}: {error}", page.display(), words.join(" ")));
            }
        }
    }
    assert!(seen > 20, "the commands of the manual are found: {seen}");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_line_is_split_as_a_shell_does() {
    let text = "```\nkontiki a 'b c' --d=\"e f\"  # g\nkubectl h\n```\nkontiki i\n";
    assert_eq!(commands(text), [["kontiki", "a", "b c", "--d=e f"]]);
}
