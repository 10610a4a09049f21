//! The checks of the manual that run none of its commands.

mod files;
mod form;
mod links;
