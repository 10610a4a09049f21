//! Lists subcommands in titled groups in `--help`. clap has headings only for flags.

use clap::Command;

/// Titles, each with the names of its commands.
pub(crate) type Groups = &'static [(&'static str, &'static [&'static str])];

pub(crate) const ROOT_GROUPS: Groups = &[
    ("Local cluster", &["up", "down", "image", "demo"]),
    (
        "Installation",
        &[
            "server",
            "agent",
            "config",
            "login",
            "manifest",
            "uninstall",
        ],
    ),
    (
        "Cluster management",
        &["token", "machine", "ca", "key", "upgrade", "snapshot"],
    ),
    (
        "Objects and their history",
        &["apply", "history", "diff", "get", "undo"],
    ),
    (
        "Troubleshooting and testing",
        &[
            "status",
            "doctor",
            "why",
            "console",
            "support-bundle",
            "chaos",
            "envtest",
        ],
    ),
    ("Replacement for etcd", &["store", "member"]),
    ("Other commands", &["proto", "completion", "version"]),
    ("Development of Kontiki", &["bench"]),
];

pub(crate) const CHAOS_GROUPS: Groups = &[
    ("Test your software", &["inject", "operator", "real"]),
    (
        "Look up faults and plans",
        &["list", "explain", "plan", "schema"],
    ),
    (
        "Development of Kontiki",
        &[
            "sim", "replay", "matrix", "compare", "bench", "score", "check", "report", "doctor",
            "gc",
        ],
    ),
];

/// Provides the attribute `#[command(grouped = GROUPS)]`.
pub(crate) trait Grouped {
    fn grouped(self, groups: Groups) -> Self;
}

impl Grouped for Command {
    fn grouped(self, groups: Groups) -> Self {
        let style = *self.get_styles().get_header();
        let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
        for (title, names) in groups {
            template += &format!("{style}{title}:{style:#}\n{}\n", render_list(&self, names));
        }
        template += &format!("{style}Options:{style:#}\n{{options}}{{after-help}}");
        self.help_template(template)
    }
}

/// Lets clap style and wrap the list of some of the subcommands of `parent`.
fn render_list(parent: &Command, names: &[&str]) -> String {
    let lengths = parent
        .get_subcommands()
        .map(|command| command.get_name().len());
    let width = lengths.max().unwrap_or(0);
    let entries = names.iter().filter_map(|name| {
        let about = parent.find_subcommand(name)?.get_about()?;
        // The padding aligns all groups with each other.
        Some(Command::new(format!("{name:width$}")).about(about.clone()))
    });
    let mut list = Command::new("")
        .disable_help_subcommand(true)
        .subcommands(entries)
        .help_template("{subcommands}");
    list.render_help().ansi().to_string()
}
