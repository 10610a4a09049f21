//! Maps the claims of an ID token to a user: the claim mappings and validation rules of an
//! `AuthenticationConfiguration`.

use super::error::ClaimError;
use crate::authn::credentials::authenticated_user;
use crate::error::ConfigError;
use kontiki_base::limits;
use kontiki_registry::authz::User;
use kontiki_registry::cel;
use kontiki_registry::cel::CostBudget;
use kontiki_registry::cel::Program;
use kontiki_registry::cel::Val;
use kontiki_tree::Value;
use kontiki_tree::json;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The key in the user's extra fields that identifies the token in the audit log.
const CREDENTIAL_ID_KEY: &str = "authentication.kubernetes.io/credential-id";

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Expression {
    source: String,
    program: Program,
}

impl TryFrom<String> for Expression {
    type Error = ConfigError;

    fn try_from(source: String) -> Result<Self, ConfigError> {
        Ok(Self {
            program: Program::new(&source).map_err(ConfigError::invalid)?,
            source,
        })
    }
}

impl Expression {
    fn type_check(&self, variable: &str) -> Result<(), ConfigError> {
        cel::check::check_lenient(&self.program, &[(variable, None)])
            .into_iter()
            .next()
            .map_or(Ok(()), |error| Err(ConfigError::invalid(error)))
    }

    /// Evaluates the expression with `variable` bound to `value`.
    fn evaluate(
        &self,
        variable: &str,
        value: &Value,
        budget: &mut CostBudget,
    ) -> Result<Value, ClaimError> {
        let result = Val::from_json(value, &Value::Null)
            .and_then(|value| self.program.eval(&[(variable, value)], budget));
        let result = result.map_err(|error| ClaimError::ExpressionFailed {
            expression: self.source.clone(),
            reason: error.to_string(),
        })?;
        result.to_json().ok_or_else(|| ClaimError::UnsupportedType {
            expression: self.source.clone(),
            type_name: result.type_name().to_string(),
        })
    }

    fn require_true(
        &self,
        variable: &str,
        value: &Value,
        message: &str,
        budget: &mut CostBudget,
    ) -> Result<(), ClaimError> {
        match self.evaluate(variable, value, budget)? {
            Value::Bool(true) => Ok(()),
            _ if message.is_empty() => Err(ClaimError::ExpressionFalse(self.source.clone())),
            _ => Err(ClaimError::RuleFailed(message.to_owned())),
        }
    }
}

/// The source of a user attribute: one claim, or a CEL expression over all claims.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClaimOrExpression {
    pub(crate) claim: Option<String>,
    pub(crate) prefix: Option<String>,
    pub(crate) expression: Option<Expression>,
}

impl ClaimOrExpression {
    fn validate(&self, takes_prefix: bool) -> Result<(), ConfigError> {
        match (&self.claim, &self.prefix, &self.expression) {
            (Some(_), _, Some(_)) => Err(ConfigError::invalid(
                "claim and expression are mutually exclusive",
            )),
            (Some(_), None, _) if takes_prefix => Err(ConfigError::invalid(
                "prefix is required when claim is set; use \"\" for no prefix",
            )),
            (claim, Some(_), _) if claim.is_none() || !takes_prefix => {
                Err(ConfigError::invalid("prefix is not allowed here"))
            }
            (.., expression) => expression
                .iter()
                .try_for_each(|expression| expression.type_check("claims")),
        }
    }

    fn resolve(&self, claims: &Value, budget: &mut CostBudget) -> Result<Value, ClaimError> {
        match (&self.claim, &self.expression) {
            (Some(claim), _) => Ok(claims[claim].clone()),
            (None, Some(expression)) => expression.evaluate("claims", claims, budget),
            (None, None) => Ok(Value::Null),
        }
    }

    fn with_prefix(&self, text: &str) -> String {
        format!("{}{text}", self.prefix.as_deref().unwrap_or_default())
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ExtraMapping {
    key: String,
    value_expression: Expression,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ClaimMappings {
    pub(crate) username: ClaimOrExpression,
    pub(crate) groups: ClaimOrExpression,
    pub(crate) uid: ClaimOrExpression,
    pub(crate) extra: Vec<ExtraMapping>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub(crate) struct ClaimValidationRule {
    pub(crate) claim: Option<String>,
    pub(crate) required_value: String,
    pub(crate) expression: Option<Expression>,
    pub(crate) message: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UserValidationRule {
    expression: Expression,
    #[serde(default)]
    message: String,
}

impl UserValidationRule {
    /// Returns the rule that keeps an issuer from assigning the groups that Kubernetes reserves.
    pub(crate) fn no_system_groups() -> Self {
        let source = "user.groups.all(group, !group.startsWith('system:'))".to_owned();
        Self {
            expression: source.try_into().expect("the expression is valid"),
            message: "a group starts with system:, which needs --oidc-groups-prefix".into(),
        }
    }
}

/// The claim mappings and validation rules of one issuer.
#[derive(Debug)]
pub(crate) struct ClaimMapper {
    pub(crate) claim_rules: Vec<ClaimValidationRule>,
    pub(crate) mappings: ClaimMappings,
    pub(crate) user_rules: Vec<UserValidationRule>,
}

/// Reads a string or a list of strings, and drops empty strings. Returns `None` for any other type
/// except null.
pub(crate) fn string_or_list(value: &Value) -> Option<Vec<&str>> {
    let strings: Option<Vec<&str>> = match value {
        Value::Null => Some(Vec::new()),
        Value::String(single) => Some(vec![single]),
        other => other.as_array()?.iter().map(Value::as_str).collect(),
    };
    strings.map(|strings| {
        strings
            .into_iter()
            .filter(|text| !text.is_empty())
            .collect()
    })
}

impl ClaimMapper {
    /// Validates the configuration. An error starts with the path of the field.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let ClaimMappings {
            username,
            groups,
            uid,
            extra,
        } = &self.mappings;
        if username.claim.is_none() && username.expression.is_none() {
            return Err(ConfigError::invalid(
                "claimMappings.username: a claim or an expression is required",
            ));
        }
        for (field, source, takes_prefix) in [
            ("username", username, true),
            ("groups", groups, true),
            ("uid", uid, false),
        ] {
            source
                .validate(takes_prefix)
                .map_err(|error| ConfigError::within(format!("claimMappings.{field}"), error))?;
        }
        for (
            index,
            ExtraMapping {
                key,
                value_expression,
            },
        ) in extra.iter().enumerate()
        {
            let domain = key
                .split_once('/')
                .filter(|(domain, path)| !domain.is_empty() && !path.is_empty())
                .map(|(domain, _)| domain);
            let is_custom_domain = domain.is_some_and(|domain| {
                !["k8s.io", "kubernetes.io"]
                    .iter()
                    .any(|reserved| format!(".{domain}").ends_with(&format!(".{reserved}")))
            });
            if !is_custom_domain
                || *key != key.to_lowercase()
                || extra[..index].iter().any(|earlier| earlier.key == *key)
            {
                return Err(ConfigError::Invalid(format!(
                    "claimMappings.extra[{index}].key: must be unique, lowercase, and prefixed \
                     with your own domain, such as example.com/team"
                )));
            }
            value_expression.type_check("claims").map_err(|error| {
                ConfigError::within(
                    format!("claimMappings.extra[{index}].valueExpression"),
                    error,
                )
            })?;
        }
        for (index, rule) in self.claim_rules.iter().enumerate() {
            let checked = match (&rule.claim, &rule.expression) {
                (Some(_), None) if rule.message.is_empty() => Ok(()),
                (None, Some(expression)) if rule.required_value.is_empty() => {
                    expression.type_check("claims")
                }
                _ => Err(ConfigError::invalid(
                    "set either claim and requiredValue, or expression and message",
                )),
            };
            checked.map_err(|error| {
                ConfigError::within(format!("claimValidationRules[{index}]"), error)
            })?;
        }
        for (index, rule) in self.user_rules.iter().enumerate() {
            rule.expression.type_check("user").map_err(|error| {
                ConfigError::within(format!("userValidationRules[{index}]"), error)
            })?;
        }
        self.check_email_verified()
    }

    /// Requires a check of `email_verified` if the user name comes from `email`, because many
    /// providers let users enter any address.
    fn check_email_verified(&self) -> Result<(), ConfigError> {
        let username = self.mappings.username.expression.iter();
        let mut expressions = username
            .clone()
            .chain(self.claim_rules.iter().flat_map(|rule| &rule.expression))
            .chain(
                self.mappings
                    .extra
                    .iter()
                    .map(|extra| &extra.value_expression),
            );
        let mentions = |expression: &Expression, identifier: &str| {
            expression
                .source
                .split(|c: char| !c.is_alphanumeric() && c != '_')
                .any(|token| token == identifier)
        };
        if username
            .into_iter()
            .any(|username| mentions(username, "email"))
            && !expressions.any(|expression| mentions(expression, "email_verified"))
        {
            return Err(ConfigError::invalid(
                "claimMappings.username: an expression that uses claims.email requires a \
                        check of claims.email_verified, here or in a validation rule",
            ));
        }
        Ok(())
    }

    /// Applies the rules and mappings to claims whose signature has been verified.
    pub(crate) fn map_user(&self, claims: &Value) -> Result<User, ClaimError> {
        let budget = &mut CostBudget::new(limits::MAX_CEL_STEPS as u64 / 10);
        for rule in &self.claim_rules {
            if let Some(claim) = rule
                .claim
                .as_ref()
                .filter(|claim| claims[claim] != *rule.required_value)
            {
                return Err(ClaimError::WrongValue(claim.clone()));
            }
            rule.expression.iter().try_for_each(|expression| {
                expression.require_true("claims", claims, &rule.message, budget)
            })?;
        }
        let ClaimMappings {
            username,
            groups,
            uid,
            extra,
        } = &self.mappings;
        if username.claim.as_deref() == Some("email")
            && claims
                .get("email_verified")
                .is_some_and(|verified| *verified != true)
        {
            return Err(ClaimError::EmailNotVerified);
        }
        let name = username.resolve(claims, budget)?;
        let name = username.with_prefix(
            name.as_str()
                .filter(|name| !name.is_empty())
                .ok_or(ClaimError::NoUserName)?,
        );
        let groups = string_or_list(&groups.resolve(claims, budget)?)
            .ok_or(ClaimError::InvalidGroups)?
            .into_iter()
            .map(|group| groups.with_prefix(group))
            .collect();
        let uid = match uid.resolve(claims, budget)? {
            Value::String(uid) => uid,
            Value::Null if uid.claim.is_none() && uid.expression.is_none() => String::new().into(),
            _ => return Err(ClaimError::NoUid),
        };
        let mut extra_values: BTreeMap<String, Vec<String>> = claims["jti"]
            .as_str()
            .map(|id| (CREDENTIAL_ID_KEY.into(), vec![format!("JTI={id}")]))
            .into_iter()
            .collect();
        for ExtraMapping {
            key,
            value_expression,
        } in extra
        {
            let values = value_expression.evaluate("claims", claims, budget)?;
            let values =
                string_or_list(&values).ok_or_else(|| ClaimError::InvalidExtra(key.clone()))?;
            extra_values.extend(
                (!values.is_empty())
                    .then(|| (key.clone(), values.into_iter().map(str::to_owned).collect())),
            );
        }
        let user = json!({"username": name, "groups": groups, "uid": uid, "extra": extra_values});
        self.user_rules.iter().try_for_each(|rule| {
            rule.expression
                .require_true("user", &user, &rule.message, budget)
        })?;
        Ok(User {
            uid: uid.to_string(),
            extra: extra_values,
            ..authenticated_user(name, groups)
        })
    }
}
