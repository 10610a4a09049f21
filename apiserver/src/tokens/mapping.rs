//! From the claims of an ID token to a user: the part of an `AuthenticationConfiguration` that says how, and which of them count.

use std::collections::BTreeMap;

use kontiki_base::limits;
use kontiki_registry::cel::{self, Budget, Program, Val};
use kontiki_registry::rbac::User;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::auth::known;

/// Where the audit log finds which token it was.
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Expression {
    source: String,
    program: Program,
}

impl TryFrom<String> for Expression {
    type Error = String;

    fn try_from(source: String) -> Result<Self, String> {
        Ok(Self { program: Program::new(&source)?, source })
    }
}

impl Expression {
    fn check(&self, name: &str) -> Result<(), String> {
        cel::check::names(&self.program, &[(name, None)]).into_iter().next().map_or(Ok(()), Err)
    }

    /// Its value, with `name` standing for `value`.
    fn of(&self, name: &str, value: &Value, budget: &mut Budget) -> Result<Value, String> {
        let result = Val::of(value, &Value::Null).and_then(|value| self.program.eval(&[(name, value)], budget));
        let result = result.map_err(|fault| format!("{:?} fails: {fault}", self.source))?;
        result.to_json().ok_or_else(|| format!("{:?} gives a {}", self.source, result.type_name()))
    }

    fn holds(&self, name: &str, value: &Value, message: &str, budget: &mut Budget) -> Result<(), String> {
        match self.of(name, value, budget)? {
            Value::Bool(true) => Ok(()),
            _ if message.is_empty() => Err(format!("{:?} is not true", self.source)),
            _ => Err(message.into()),
        }
    }
}

/// A claim, or an expression over all of them.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Source {
    pub(super) claim: Option<String>,
    pub(super) prefix: Option<String>,
    pub(super) expression: Option<Expression>,
}

impl Source {
    fn check(&self, prefixed: bool) -> Result<(), String> {
        match (&self.claim, &self.prefix, &self.expression) {
            (Some(_), _, Some(_)) => Err("claim and expression exclude each other".into()),
            (Some(_), None, _) if prefixed => Err("a claim needs a prefix; \"\" is none".into()),
            (claim, Some(_), _) if claim.is_none() || !prefixed => Err("a prefix has no place here".into()),
            (.., expression) => expression.iter().try_for_each(|expression| expression.check("claims")),
        }
    }

    fn of(&self, claims: &Value, budget: &mut Budget) -> Result<Value, String> {
        match (&self.claim, &self.expression) {
            (Some(claim), _) => Ok(claims[claim].clone()),
            (None, Some(expression)) => expression.of("claims", claims, budget),
            (None, None) => Ok(Value::Null),
        }
    }

    fn prefixed(&self, text: &str) -> String {
        format!("{}{text}", self.prefix.as_deref().unwrap_or_default())
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Extra {
    key: String,
    value_expression: Expression,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Mappings {
    pub(super) username: Source,
    pub(super) groups: Source,
    pub(super) uid: Source,
    pub(super) extra: Vec<Extra>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub(super) struct ClaimRule {
    pub(super) claim: Option<String>,
    pub(super) required_value: String,
    pub(super) expression: Option<Expression>,
    pub(super) message: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UserRule {
    expression: Expression,
    #[serde(default)]
    message: String,
}

/// All of it, for one issuer.
#[derive(Debug)]
pub(super) struct Mapping {
    pub(super) claim_rules: Vec<ClaimRule>,
    pub(super) mappings: Mappings,
    pub(super) user_rules: Vec<UserRule>,
}

/// A value that is a text or a list of texts. Empty ones are none.
pub(super) fn texts(value: &Value) -> Option<Vec<&str>> {
    let all: Option<Vec<&str>> = match value {
        Value::Null => Some(Vec::new()),
        Value::String(one) => Some(vec![one]),
        other => other.as_array()?.iter().map(Value::as_str).collect(),
    };
    all.map(|all| all.into_iter().filter(|text| !text.is_empty()).collect())
}

impl Mapping {
    /// An error begins with the name of the field.
    pub(super) fn check(&self) -> Result<(), String> {
        let Mappings { username, groups, uid, extra } = &self.mappings;
        if username.claim.is_none() && username.expression.is_none() {
            return Err("claimMappings.username: a claim or an expression is required".into());
        }
        for (field, source, prefixed) in [("username", username, true), ("groups", groups, true), ("uid", uid, false)] {
            source.check(prefixed).map_err(|why| format!("claimMappings.{field}: {why}"))?;
        }
        for (n, Extra { key, value_expression }) in extra.iter().enumerate() {
            let domain = key.split_once('/').filter(|(domain, path)| !domain.is_empty() && !path.is_empty()).map(|(domain, _)| domain);
            let own = domain
                .is_some_and(|domain| !["k8s.io", "kubernetes.io"].iter().any(|kept| format!(".{domain}").ends_with(&format!(".{kept}"))));
            if !own || *key != key.to_lowercase() || extra[..n].iter().any(|before| before.key == *key) {
                return Err(format!(
                    "claimMappings.extra[{n}].key: write it once, in lower case, below a domain of your own: example.com/team"
                ));
            }
            value_expression.check("claims").map_err(|why| format!("claimMappings.extra[{n}].valueExpression: {why}"))?;
        }
        for (n, rule) in self.claim_rules.iter().enumerate() {
            let checked = match (&rule.claim, &rule.expression) {
                (Some(_), None) if rule.message.is_empty() => Ok(()),
                (None, Some(expression)) if rule.required_value.is_empty() => expression.check("claims"),
                _ => Err("write claim and requiredValue, or expression and message".into()),
            };
            checked.map_err(|why| format!("claimValidationRules[{n}]: {why}"))?;
        }
        for (n, rule) in self.user_rules.iter().enumerate() {
            rule.expression.check("user").map_err(|why| format!("userValidationRules[{n}]: {why}"))?;
        }
        self.check_email()
    }

    /// Many providers let people type any address.
    fn check_email(&self) -> Result<(), String> {
        let name = self.mappings.username.expression.iter();
        let mut all = name
            .clone()
            .chain(self.claim_rules.iter().flat_map(|rule| &rule.expression))
            .chain(self.mappings.extra.iter().map(|extra| &extra.value_expression));
        let words = |expression: &Expression, word: &str| {
            expression.source.split(|c: char| !c.is_alphanumeric() && c != '_').any(|one| one == word)
        };
        if name.into_iter().any(|name| words(name, "email")) && !all.any(|expression| words(expression, "email_verified")) {
            return Err("claimMappings.username: who uses claims.email must look at claims.email_verified, here or in a rule".into());
        }
        Ok(())
    }

    /// The user of claims that the issuer has signed.
    pub(super) fn user(&self, claims: &Value) -> Result<User, String> {
        let budget = &mut Budget::new(limits::CEL_STEPS as u64 / 10);
        for rule in &self.claim_rules {
            if let Some(claim) = rule.claim.as_ref().filter(|claim| claims[claim] != *rule.required_value) {
                return Err(format!("its claim {claim} has not the required value"));
            }
            rule.expression.iter().try_for_each(|expression| expression.holds("claims", claims, &rule.message, budget))?;
        }
        let Mappings { username, groups, uid, extra } = &self.mappings;
        if username.claim.as_deref() == Some("email") && claims.get("email_verified").is_some_and(|verified| *verified != true) {
            return Err("its email is not verified".into());
        }
        let name = username.of(claims, budget)?;
        let name = username.prefixed(name.as_str().filter(|name| !name.is_empty()).ok_or("it has no user name")?);
        let groups =
            texts(&groups.of(claims, budget)?).ok_or("its groups are no texts")?.into_iter().map(|group| groups.prefixed(group)).collect();
        let uid = match uid.of(claims, budget)? {
            Value::String(uid) => uid,
            Value::Null if uid.claim.is_none() && uid.expression.is_none() => String::new(),
            _ => return Err("it has no uid".into()),
        };
        let mut more: BTreeMap<String, Vec<String>> =
            claims["jti"].as_str().map(|id| (CREDENTIAL_ID.into(), vec![format!("JTI={id}")])).into_iter().collect();
        for Extra { key, value_expression } in extra {
            let values = value_expression.of("claims", claims, budget)?;
            let values = texts(&values).ok_or_else(|| format!("the values of {key} are no texts"))?;
            more.extend((!values.is_empty()).then(|| (key.clone(), values.into_iter().map(str::to_owned).collect())));
        }
        let user = json!({"username": name, "groups": groups, "uid": uid, "extra": more});
        self.user_rules.iter().try_for_each(|rule| rule.expression.holds("user", &user, &rule.message, budget))?;
        Ok(User { uid, extra: more, ..known(name, groups) })
    }
}
