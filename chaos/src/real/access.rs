//! The certificates of a run's clients: made for them, or copied from an installed server.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::tool::{self, ToolError};
use crate::load::dial::{Calendar, Credentials};

/// A port of servers, by the names of the files that open it.
#[derive(Clone, Copy)]
pub(crate) struct Door {
    authority: &'static str,
    client: &'static str,
}

impl Door {
    pub(crate) const API: Self = Self { authority: "ca", client: "admin" };
    pub(crate) const STORE: Self = Self { authority: "store-ca", client: "store" };

    fn files(self) -> [String; 3] {
        [format!("{}.crt", self.authority), format!("{}.crt", self.client), format!("{}.key", self.client)]
    }
}

/// A folder of them.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) dir: PathBuf,
    pub(crate) calendar: Arc<Calendar>,
}

impl Access {
    pub(crate) fn to(&self, door: Door) -> Credentials {
        let [ca, cert, key] = door.files().map(|name| self.dir.join(name));
        Credentials { ca, cert, key, calendar: self.calendar.clone() }
    }

    /// Takes those of another folder: all, or none if one is not there.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub(crate) fn copy(&self, from: &Path) -> Result<(), ToolError> {
        let names = [Door::API.files(), Door::STORE.files()].concat();
        tool::at(&self.dir, std::fs::create_dir_all(&self.dir))?;
        let fresh = |name: &String| self.dir.join(format!("{name}.new"));
        for name in &names {
            tool::at(&from.join(name), std::fs::copy(from.join(name), fresh(name)))?;
        }
        names.iter().try_for_each(|name| tool::at(&self.dir, std::fs::rename(fresh(name), self.dir.join(name))))
    }
}
