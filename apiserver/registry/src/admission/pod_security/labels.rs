//! Parses the Pod Security labels of a namespace into a level and a version for each mode.

use std::fmt;

use kontiki_tree::Value;

use crate::field::{Errors, Path};

const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

/// A Pod Security level, ordered from least to most restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    /// Allows everything.
    Privileged,
    /// Prevents a pod from gaining the privileges of its host.
    Baseline,
    /// Allows only what a hardened pod needs.
    Restricted,
}

const LEVELS: [(&str, Level); 3] = [
    ("privileged", Level::Privileged),
    ("baseline", Level::Baseline),
    ("restricted", Level::Restricted),
];

/// The Kubernetes minor version of a standard; `None` means `latest`.
pub(super) type Version = Option<u32>;

/// A level at a version (upstream's `LevelVersion`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Standard {
    pub(super) level: Level,
    pub(super) version: Version,
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = LEVELS
            .iter()
            .find(|(_, level)| *level == self.level)
            .map_or("", |(name, _)| name);
        match self.version {
            Some(minor) => write!(f, "{level}:v1.{minor}"),
            None => write!(f, "{level}:latest"),
        }
    }
}

/// The action to take when a pod violates a standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Reject the pod.
    Enforce,
    /// Record the violation in the audit log.
    Audit,
    /// Return a warning to the client.
    Warn,
}

const MODES: [(&str, Mode); 3] = [
    ("enforce", Mode::Enforce),
    ("audit", Mode::Audit),
    ("warn", Mode::Warn),
];

/// The standards of a namespace, indexed by [`Mode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Policy([Standard; 3]);

impl Default for Policy {
    fn default() -> Self {
        Self(
            [Standard {
                level: Level::Privileged,
                version: None,
            }; 3],
        )
    }
}

impl Policy {
    /// Sets a level or a version by the name of its label. Returns `None` if either is invalid.
    pub(super) fn set(&mut self, key: &str, value: &str) -> Option<()> {
        let versioned = key.strip_suffix("-version");
        let (_, mode) = MODES
            .iter()
            .find(|(name, _)| *name == versioned.unwrap_or(key))?;
        let standard = &mut self.0[*mode as usize];
        match (versioned, value) {
            (Some(_), "latest") => standard.version = None,
            (Some(_), _) => standard.version = Some(parse_version(value)?),
            (None, _) => standard.level = LEVELS.iter().find(|(name, _)| *name == value)?.1,
        }
        Some(())
    }

    /// Applies namespace labels, and also returns their validation errors. An unknown enforce level
    /// falls back to `restricted`.
    pub(super) fn with_labels(self, labels: &Value) -> (Self, Errors) {
        let mut errors = Errors::default();
        let mut names = labels.as_object().into_iter().flat_map(|map| map.keys());
        if !names.any(|name| name.starts_with(LABEL_PREFIX)) {
            return (self, errors);
        }
        let mut policy = self;
        for (name, mode) in MODES {
            let level = if mode == Mode::Enforce {
                "restricted"
            } else {
                "privileged"
            };
            for (suffix, fallback, detail) in [
                ("", level, "must be one of privileged, baseline, restricted"),
                ("-version", "latest", "must be \"latest\" or \"v1.x\""),
            ] {
                let label = format!("{LABEL_PREFIX}{name}{suffix}");
                let key = &label[LABEL_PREFIX.len()..];
                if let Some(value) = labels[&label].as_str()
                    && policy.set(key, value).is_none()
                {
                    errors.invalid(&Path::new("metadata.labels").key(&label), value, detail);
                    policy.set(key, fallback);
                }
            }
        }
        // Unless it is set explicitly, the warn level is raised to the enforce level, so that
        // authors of pod templates get warnings.
        let has_label = |label: &str| labels.get(format!("{LABEL_PREFIX}{label}")).is_some();
        let enforced = policy.get(Mode::Enforce);
        let warned = &mut policy.0[Mode::Warn as usize];
        if has_label("enforce") && !has_label("warn") && enforced.level > warned.level {
            warned.level = enforced.level;
            if !has_label("warn-version") {
                warned.version = enforced.version;
            }
        }
        (policy, errors)
    }

    pub(super) fn get(&self, mode: Mode) -> Standard {
        self.0[mode as usize]
    }

    /// Returns whether all modes are `privileged`, so that no check has to run.
    pub(super) fn is_fully_privileged(&self) -> bool {
        self.0
            .iter()
            .all(|standard| standard.level == Level::Privileged)
    }
}

/// Parses a version such as `v1.30` into its minor number.
fn parse_version(text: &str) -> Version {
    let minor = text.strip_prefix("v1.")?;
    let is_canonical =
        minor.bytes().all(|b| b.is_ascii_digit()) && (minor == "0" || !minor.starts_with('0'));
    if is_canonical {
        minor.parse().ok()
    } else {
        None
    }
}
