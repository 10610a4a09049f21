//! Loads the credentials of a kubeconfig's context, from its fields, its files or its plugin.

use std::process::Stdio;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tonic::metadata::AsciiMetadataValue;

use crate::error::{Error, Result};
use crate::kubeconfig::{Config, Entry};

/// Certificates and tokens in files are rotated, so they are read again after this time.
const FILE_TTL: SignedDuration = SignedDuration::from_secs(60);
const EXEC_TIMEOUT: Duration = Duration::from_secs(60);

/// The trusted CAs and the client's identity.
#[derive(PartialEq)]
pub(crate) struct Credentials {
    pub(crate) ca: Vec<u8>,
    /// A certificate and its key.
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
    pub(crate) authorization: Option<AsciiMetadataValue>,
}

/// Returns the credentials, and when to load them again.
pub(crate) async fn load(config: &Config) -> Result<(Credentials, Timestamp)> {
    let user = &config.user;
    let mut certificate = user.pem("client-certificate")?;
    let mut key = user.pem("client-key")?;
    let file = user.read("tokenFile")?.unwrap_or_default();
    let mut token = match String::from_utf8_lossy(&file).trim() {
        "" => user.text("token").map(str::to_owned),
        token => Some(token.to_owned()),
    };
    let mut expires = Timestamp::now() + FILE_TTL;
    // As in kubectl, other credentials take precedence over a plugin.
    if user.fields["exec"].is_object() && token.is_none() && certificate.is_none() {
        let status = run_plugin(user).await?;
        token = status.token;
        certificate = status.client_certificate_data.map(String::into_bytes);
        key = status.client_key_data.map(String::into_bytes);
        expires = match status.expiration_timestamp {
            Some(text) => text.parse().map_err(|e| plugin_error(user, &e))?,
            None => Timestamp::MAX,
        };
    }
    if certificate.is_some() != key.is_some() {
        let message = format!("{user} needs both a client certificate and its key");
        return Err(Error::Config(message));
    }
    let credentials = Credentials {
        ca: config.cluster.ca()?,
        identity: certificate.zip(key),
        authorization: token.map(|token| bearer(user, &token)).transpose()?,
    };
    Ok((credentials, expires))
}

fn bearer(user: &Entry, token: &str) -> Result<AsciiMetadataValue> {
    let mut value = AsciiMetadataValue::try_from(format!("Bearer {token}"))
        .map_err(|_| Error::Config(format!("the token of {user} is not printable ASCII")))?;
    value.set_sensitive(true);
    Ok(value)
}

#[derive(serde::Deserialize)]
struct ExecCredential {
    status: ExecStatus,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct ExecStatus {
    token: Option<String>,
    client_certificate_data: Option<String>,
    client_key_data: Option<String>,
    expiration_timestamp: Option<String>,
}

fn plugin_error(user: &Entry, cause: &dyn std::fmt::Display) -> Error {
    let command = &user.fields["exec"]["command"];
    Error::Config(format!(
        "the credential plugin {command} of {user} failed: {cause}"
    ))
}

async fn run_plugin(user: &Entry) -> Result<ExecStatus> {
    let exec = &user.fields["exec"];
    if exec["interactiveMode"] == "Always" || exec["provideClusterInfo"] == true {
        return Err(Error::Config(format!(
            "the credential plugin of {user} needs `interactiveMode: Always` or \
             `provideClusterInfo`, which is not supported: use a token or a client certificate"
        )));
    }
    let program = match exec["command"].as_str().unwrap_or_default() {
        path if path.contains('/') => user.dir.join(path),
        name => name.into(),
    };
    let list = |field: &str| exec[field].as_array().into_iter().flatten();
    let request = json!({
        "apiVersion": exec["apiVersion"],
        "kind": "ExecCredential",
        "spec": {"interactive": false},
    });
    let child = tokio::process::Command::new(program)
        .args(list("args").filter_map(Value::as_str))
        .envs(list("env").filter_map(|pair| pair["name"].as_str().zip(pair["value"].as_str())))
        .env("KUBERNETES_EXEC_INFO", request.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| plugin_error(user, &error))?;
    let output = tokio::time::timeout(EXEC_TIMEOUT, child.wait_with_output())
        .await
        .map_err(|error| plugin_error(user, &error))?
        .map_err(|error| plugin_error(user, &error))?;
    if !output.status.success() {
        return Err(plugin_error(user, &output.status));
    }
    let ExecCredential { status } =
        serde_json::from_slice(&output.stdout).map_err(|error| plugin_error(user, &error))?;
    if status.token.is_none() && status.client_certificate_data.is_none() {
        let cause = "it printed neither a token nor a client certificate";
        return Err(plugin_error(user, &cause));
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubeconfig;

    async fn load_user(user: &str) -> Result<(Credentials, Timestamp)> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), "from-file\n").unwrap();
        load(&kubeconfig::tests::load(
            dir.path(),
            "server: 'https://a'",
            user,
        )?)
        .await
    }

    #[tokio::test]
    async fn token_file_wins_over_token_and_plugin() {
        let user = "token: inline, tokenFile: token, exec: {command: 'false'}";
        let (credentials, _) = load_user(user).await.unwrap();
        assert_eq!(credentials.authorization.unwrap(), "Bearer from-file");
    }

    #[tokio::test]
    async fn plugin_gets_its_arguments_and_sets_the_expiry() {
        let user = r#"exec: {command: sh, args: [-c, 'echo "$OUT"'], env: [{name: OUT, value:
            '{"status": {"token": "t", "expirationTimestamp": "1970-01-01T00:01:00Z"}}'}]}"#;
        let (credentials, expires) = load_user(user).await.unwrap();
        assert_eq!(credentials.authorization.unwrap(), "Bearer t");
        assert_eq!(expires.as_second(), 60);
    }

    #[tokio::test]
    async fn unusable_credentials_are_errors() {
        for (user, expected) in [
            ("client-key-data: Y2E=", "both a client certificate"),
            ("tokenFile: missing", "the tokenFile of user"),
            ("exec: {command: 'false'}", "exit status: 1"),
            (
                "exec: {command: echo, args: ['{\"status\": {}}']}",
                "neither",
            ),
            ("exec: {interactiveMode: Always}", "not supported"),
        ] {
            let error = load_user(user).await.err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
