//! Loads the credentials of a kubeconfig's context, from its fields, its files or its plugin.

use std::io::{ErrorKind, IsTerminal as _};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tokio::process::Command;
use tonic::metadata::AsciiMetadataValue;

use crate::error::{Error, Result};
use crate::kubeconfig::{Context, Entry};

/// Certificates and tokens in files are rotated, so they are read again after this time.
const FILE_TTL: SignedDuration = SignedDuration::from_secs(60);

/// Who waits for a credential plugin.
#[derive(Clone, Copy, PartialEq)]
pub enum Caller {
    Program,
    /// The plugin may read from the terminal, or wait for a login in a browser.
    Person,
}

/// The trusted CAs and the client's identity.
#[derive(Default, PartialEq)]
pub struct Credentials {
    pub ca: Vec<u8>,
    /// A certificate and its key.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
    pub authorization: Option<AsciiMetadataValue>,
}

/// Returns the credentials, and when to load them again.
pub async fn load(context: &Context, caller: Caller) -> Result<(Credentials, Timestamp)> {
    let user = &context.user;
    let ca = context.cluster.ca()?;
    let mut identity = user.identity()?;
    let mut token = user.token()?;
    let mut expires = Timestamp::now() + FILE_TTL;
    // As in kubectl, other credentials take precedence over a plugin.
    if user.fields["exec"].is_object() && token.is_none() && identity.is_none() {
        let status = run_plugin(context, caller).await?;
        token = status.token;
        let certificate = status.client_certificate_data.map(String::into_bytes);
        identity = certificate.zip(status.client_key_data.map(String::into_bytes));
        expires = match status.expiration_timestamp {
            Some(text) => text.parse().map_err(|e| plugin_error(user, &e))?,
            None => Timestamp::MAX,
        };
    }
    let credentials = Credentials {
        ca,
        identity,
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

/// Returns the `spec.cluster` that a plugin with `provideClusterInfo` receives.
fn cluster_info(cluster: &Entry) -> Result<Value> {
    let mut extensions = cluster.fields["extensions"]
        .as_array()
        .into_iter()
        .flatten();
    let config = extensions.find(|item| item["name"] == "client.authentication.k8s.io/exec");
    Ok(json!({
        "server": cluster.server()?,
        "tls-server-name": cluster.text("tls-server-name"),
        "proxy-url": cluster.text("proxy-url"),
        "certificate-authority-data": STANDARD.encode(cluster.ca()?),
        "config": config.map(|item| &item["extension"]),
    }))
}

fn plugin_command(user: &Entry) -> Result<Command> {
    let exec = &user.fields["exec"];
    let program = match exec["command"].as_str().unwrap_or_default() {
        path if path.contains('/') => user.resolve(path),
        name => name.into(),
    };
    let list = |field: &str| exec[field].as_array().into_iter().flatten();
    let text = |value: &Value| match value {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text.clone()),
        _ => Err(Error::Config(format!(
            "the values in exec.args and exec.env of {user} must be strings: put them in quotes"
        ))),
    };
    let mut command = Command::new(program);
    for argument in list("args") {
        command.arg(text(argument)?);
    }
    for variable in list("env") {
        command.env(text(&variable["name"])?, text(&variable["value"])?);
    }
    Ok(command)
}

async fn run_plugin(context: &Context, caller: Caller) -> Result<ExecStatus> {
    let user = &context.user;
    let exec = &user.fields["exec"];
    let (has_terminal, timeout) = match caller {
        Caller::Program => (false, Duration::from_secs(60)),
        Caller::Person => (std::io::stdin().is_terminal(), Duration::from_secs(600)),
    };
    let is_interactive = has_terminal && exec["interactiveMode"] != "Never";
    if exec["interactiveMode"] == "Always" && !is_interactive {
        return Err(Error::Config(format!(
            "the credential plugin of {user} has `interactiveMode: Always`, which is not \
             supported without a terminal: use a token or a client certificate"
        )));
    }
    let mut request = json!({
        "apiVersion": exec["apiVersion"],
        "kind": "ExecCredential",
        "spec": {"interactive": is_interactive},
    });
    if exec["provideClusterInfo"] == true {
        request["spec"]["cluster"] = cluster_info(&context.cluster)?;
    }
    let child = plugin_command(user)?
        .env("KUBERNETES_EXEC_INFO", request.to_string())
        .stdin(if is_interactive {
            Stdio::inherit()
        } else {
            Stdio::null()
        })
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| match exec["installHint"].as_str() {
            Some(hint) if error.kind() == ErrorKind::NotFound => {
                let hint = hint.replace(|c: char| c.is_control() && c != '\n', " ");
                plugin_error(user, &format!("{error}\n{hint}"))
            }
            _ => plugin_error(user, &error),
        })?;
    let output = tokio::time::timeout(timeout, child.wait_with_output())
        .await
        .map_err(|error| plugin_error(user, &error))?
        .map_err(|error| plugin_error(user, &error))?;
    if !output.status.success() {
        return Err(plugin_error(user, &output.status));
    }
    parse_plugin_output(user, &output.stdout)
}

fn parse_plugin_output(user: &Entry, output: &[u8]) -> Result<ExecStatus> {
    // The parser's message can quote the token.
    let ExecCredential { mut status } = serde_json::from_slice(output).map_err(|error| {
        let cause = format!(
            "its output is not an ExecCredential with a status (line {}, column {})",
            error.line(),
            error.column()
        );
        plugin_error(user, &cause)
    })?;
    // As in client-go, an empty field is not set.
    for field in [
        &mut status.token,
        &mut status.client_certificate_data,
        &mut status.client_key_data,
    ] {
        field.take_if(|text| text.is_empty());
    }
    if status.token.is_none() && status.client_certificate_data.is_none() {
        let cause = "it printed neither a token nor a client certificate";
        return Err(plugin_error(user, &cause));
    }
    if status.client_certificate_data.is_some() != status.client_key_data.is_some() {
        let cause = "it must print both a client certificate and its key";
        return Err(plugin_error(user, &cause));
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    async fn load_user(user: &str) -> Result<(Credentials, Timestamp)> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("token"), "from-file\n").unwrap();
        let config = config::tests::load(dir.path(), "server: 'https://a'", user)?;
        load(&config.context, Caller::Program).await
    }

    #[tokio::test]
    async fn token_file_wins_over_token_and_plugin() {
        let user = "token: inline, tokenFile: token, exec: {command: 'false'}";
        let (credentials, _) = load_user(user).await.unwrap();
        assert_eq!(credentials.authorization.unwrap(), "Bearer from-file");
    }

    #[test]
    fn unreadable_token_file_falls_back_to_the_last_token() {
        let dir = tempfile::tempdir().unwrap();
        let user = "token: inline, tokenFile: token";
        let config = config::tests::load(dir.path(), "server: 'https://a'", user).unwrap();
        let token = || config.context.user.token().unwrap().unwrap();
        assert_eq!(token(), "inline");
        std::fs::write(dir.path().join("token"), "from-file").unwrap();
        assert_eq!(token(), "from-file");
        std::fs::remove_file(dir.path().join("token")).unwrap();
        assert_eq!(token(), "from-file");
    }

    #[tokio::test]
    async fn plugin_gets_its_arguments_and_sets_the_expiry() {
        let user = r#"exec: {command: sh, provideClusterInfo: true,
            args: [-c, 'echo "$KUBERNETES_EXEC_INFO" | grep -q https://a && echo "$OUT"'],
            env: [{name: OUT, value:
            '{"status": {"token": "t", "expirationTimestamp": "1970-01-01T00:01:00Z"}}'}]}"#;
        let (credentials, expires) = load_user(user).await.unwrap();
        assert_eq!(credentials.authorization.unwrap(), "Bearer t");
        assert_eq!(expires.as_second(), 60);
    }

    #[tokio::test]
    async fn empty_fields_of_a_plugin_are_unset() {
        let user = r#"exec: {command: echo, args:
            ['{"status": {"token": "t", "clientCertificateData": "", "clientKeyData": ""}}']}"#;
        let (credentials, _) = load_user(user).await.unwrap();
        assert_eq!(credentials.identity, None);
    }

    #[tokio::test]
    async fn key_without_a_certificate_is_not_read() {
        let (credentials, _) = load_user("token: t, client-key: missing").await.unwrap();
        assert_eq!(credentials.identity, None);
    }

    #[tokio::test]
    async fn error_does_not_quote_the_output_of_a_plugin() {
        let user = r#"exec: {command: echo, args: ['"PLANTED"']}"#;
        let error = load_user(user).await.err().unwrap().to_string();
        assert!(!error.contains("PLANTED"), "{error}");
    }

    #[tokio::test]
    async fn unusable_credentials_are_errors() {
        for (user, expected) in [
            ("client-certificate-data: Y2E=", "no client-key"),
            ("tokenFile: missing", "the tokenFile of user"),
            ("exec: {command: 'false'}", "exit status: 1"),
            (
                "exec: {command: echo, args: ['{\"status\": {}}']}",
                "neither",
            ),
            ("exec: {command: ./a, installHint: Get it}", "\nGet it"),
            ("exec: {command: echo, args: [8000]}", "must be strings"),
            ("exec: {env: [{name: A, value: 1}]}", "must be strings"),
            ("exec: {interactiveMode: Always}", "not supported"),
        ] {
            let error = load_user(user).await.err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
