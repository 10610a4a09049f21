//! Reads the PEM files that kube-apiserver's flags name.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use pem::Pem;
use rcgen::{KeyPair, PublicKeyData as _};

use super::foreign_key;
use crate::host::files::read_file;

fn read_pem(path: &Path) -> Result<Vec<Pem>> {
    pem::parse_many(read_file(path)?)
        .with_context(|| format!("{} is not valid PEM", path.display()))
}

/// Returns the blocks of a PEM file whose tag ends with `tag`. There is at least one.
pub fn read_blocks(path: &Path, tag: &str) -> Result<Vec<Pem>> {
    let mut blocks = read_pem(path)?;
    blocks.retain(|block| block.tag().ends_with(tag));
    ensure!(!blocks.is_empty(), "{} contains no {tag}", path.display());
    Ok(blocks)
}

/// Reads the first private key of a file.
pub(crate) fn read_private_key(path: &Path) -> Result<KeyPair> {
    let blocks = read_blocks(path, "PRIVATE KEY")?;
    foreign_key::parse(&blocks[0]).with_context(|| format!("cannot use {}", path.display()))
}

/// Reads public keys, or derives them from private keys and certificates, as kube-apiserver does.
/// Each is a `SubjectPublicKeyInfo` in DER.
pub fn read_public_keys(path: &Path) -> Result<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for block in read_pem(path)? {
        keys.extend(public_key(&block).with_context(|| format!("cannot use {}", path.display()))?);
    }
    ensure!(
        !keys.is_empty(),
        "{} contains no KEY or CERTIFICATE",
        path.display()
    );
    Ok(keys)
}

fn public_key(block: &Pem) -> Result<Option<Vec<u8>>> {
    Ok(match block.tag() {
        "PUBLIC KEY" => Some(block.contents().to_vec()),
        "CERTIFICATE" => {
            let (_, certificate) = x509_parser::parse_x509_certificate(block.contents())?;
            Some(certificate.public_key().raw.to_vec())
        }
        tag if tag.ends_with("KEY") => Some(foreign_key::parse(block)?.subject_public_key_info()),
        _ => None,
    })
}
