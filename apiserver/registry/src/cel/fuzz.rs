//! Property test that runs random expressions through the parser, the type checker, the cost
//! estimator and the evaluator. For a longer run, set `PROPTEST_CASES` and `PROPTEST_RNG_SEED`.

use kontiki_tree::{Value, json};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::check::{self, Mode};
use super::overloads::{self, Overload};
use super::schema::DeclType;
use super::tests::{call_source, permissive_authorizer, sample_expression};
use super::typed::TypedExpr;
use super::types::Type;
use super::{CostBudget, ParseError, Program, Val, cost, type_names};

const BUDGET_STEPS: u64 = 30_000;
/// The total that one evaluation may allocate: a fixed amount per step, plus enough to compile one
/// regular expression of the maximum size.
const MAX_ALLOCATED_BYTES: u64 = 200 * BUDGET_STEPS + (16 << 20);

/// Edge-case values by type name, separated by ` | `.
const LEAVES: &[(&str, &str)] = &[
    (
        "int",
        "0 | -1 | 2 | 3 | 1000 | 253402300799 | 9223372036854775807 | -9223372036854775808 | \
         self.n",
    ),
    ("uint", "0u | 7u | 18446744073709551615u"),
    (
        "double",
        "0.0 | -0.0 | -1.5 | 1e308 | 5e-324 | 9223372036854775808.0 | (0.0 / 0.0) | (-1.0 / 0.0)",
    ),
    ("bool", "true | false | has(self.n)"),
    ("bytes", r"b'' | b'\xff' | self.blob"),
    (
        "string",
        r"'' | 'é😀' | '-9' | '.*' | '(a|é)+' | r'\pL{9}' | '%s %d' | '%.3f%e' | '%x%b%o' | '%' | '%.é' | self.text",
    ),
    (
        "string",
        "'1.5h' | '1e99Ei' | '-.1e-99' | '9e2147483647' | '1.2.3-a.1+b' | 'v1' | '::1' | \
         '0.0.0.0/0' | 'a://[é]:/%41?é=%ff#'",
    ),
    (
        "string",
        "'Europe/Berlin' | '-255:255' | '0001-01-01T00:00:00+23:59' | \
         '9999-12-31T23:59:59.9999999999Z' | 'uuid'",
    ),
    (
        type_names::DURATION,
        "duration('0') | duration('-9223372036854775808ns') | duration('2562047h')",
    ),
    (
        type_names::TIMESTAMP,
        "timestamp('0001-01-01T00:00:00Z') | timestamp('9999-12-31T23:59:59Z')",
    ),
    (
        type_names::QUANTITY,
        "quantity('0') | quantity('-9e99') | quantity('9e99') | quantity('1n')",
    ),
    (
        type_names::CIDR,
        "cidr('::/0') | cidr('1.2.3.4/32') | cidr('1.2.3.4/0')",
    ),
];
const JUNK_TOKENS: [&str; 16] = [
    "(", ")", "[", "]", "{", "}", ".", "?", ",", ":", "'", "\\", "`", "é", "-", "//",
];

/// Generates mostly well-typed expressions from the table of overloads.
struct Generator {
    state: u64,
    /// The types of the comprehension variables `v0`, `v1` and so on.
    variables: Vec<Type<'static>>,
}

fn instantiate(ty: &Type<'static>, parameters: &[Type<'static>; 2]) -> Type<'static> {
    match ty {
        Type::Var(index) => parameters[*index].clone(),
        other => other.map_parameters(|inner| instantiate(inner, parameters)),
    }
}

impl Generator {
    fn random_below(&mut self, count: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % count
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random_below(choices.len())].clone()
    }

    fn random_type(&mut self) -> Type<'static> {
        let named = Type::Named(self.pick(&[
            "int",
            "int",
            "string",
            "string",
            "uint",
            "double",
            "bool",
            "bytes",
            type_names::DURATION,
        ]));
        match self.random_below(8) {
            0 => Type::List(Box::new(named)),
            1 => Type::Optional(Box::new(named)),
            2 => Type::Map(Box::new(Type::STRING), Box::new(named)),
            _ => named,
        }
    }

    /// Returns the overloads that yield `result_type` (all overloads for `None`), each with its
    /// function name and the types chosen for its type parameters.
    fn signatures(
        &mut self,
        result_type: Option<&Type<'static>>,
    ) -> Vec<(&'static str, &'static Overload, [Type<'static>; 2])> {
        let parameters = match result_type {
            Some(Type::List(inner) | Type::Optional(inner)) => {
                [(**inner).clone(), (**inner).clone()]
            }
            Some(other) if self.random_below(3) == 0 => [other.clone(), other.clone()],
            _ => [self.random_type(), self.random_type()],
        };
        let candidates = overloads::BY_NAME
            .iter()
            .flat_map(|(name, overloads)| overloads.iter().map(move |overload| (*name, overload)));
        let matching = candidates.filter(|(_, overload)| {
            result_type.is_none_or(|result_type| {
                instantiate(&overload.result, &parameters) == *result_type
            })
        });
        matching
            .map(|(name, overload)| (name, overload, parameters.clone()))
            .collect()
    }

    fn call(&mut self, result_type: Option<&Type<'static>>, depth: usize) -> Option<String> {
        let signatures =
            Some(self.signatures(result_type)).filter(|signatures| !signatures.is_empty())?;
        let (name, overload, parameters) = self.pick(&signatures);
        let args: Vec<String> = overload
            .params
            .iter()
            .map(|param| self.expression(&instantiate(param, &parameters), depth))
            .collect();
        call_source(name, overload.style, &args)
    }

    fn expression(&mut self, ty: &Type<'static>, depth: usize) -> String {
        if *ty == Type::Dyn || self.random_below(30) == 0 {
            let other = self.random_type();
            return format!("dyn({})", self.expression(&other, depth.saturating_sub(1)));
        }
        let generated = match self.random_below(4) {
            _ if depth == 0 => None,
            0 => None,
            1 => self.comprehension(ty, depth - 1),
            _ => self.call(Some(ty), depth - 1),
        };
        generated.unwrap_or_else(|| self.leaf(ty))
    }

    fn comprehension(&mut self, ty: &Type<'static>, depth: usize) -> Option<String> {
        let (name, element, body) = match ty {
            Type::Named("bool") => (
                self.pick(&["all", "exists", "exists_one"]),
                self.random_type(),
                Type::BOOL,
            ),
            Type::List(items) if self.random_below(3) == 0 => {
                ("sortBy", (**items).clone(), self.random_type())
            }
            Type::List(items) if self.random_below(2) == 0 => {
                ("filter", (**items).clone(), Type::BOOL)
            }
            Type::List(items) => (
                self.pick(&["map", "transformList"]),
                self.random_type(),
                (**items).clone(),
            ),
            Type::Map(..) => ("transformMapEntry", self.random_type(), ty.clone()),
            _ => return None,
        };
        let range = self.expression(&Type::List(Box::new(element.clone())), depth);
        self.variables.push(element);
        let body = self.expression(&body, depth);
        self.variables.pop();
        let index = if name.starts_with("transform") {
            "i, "
        } else {
            ""
        };
        Some(format!(
            "{range}.{name}({index}v{}, {body})",
            self.variables.len()
        ))
    }

    fn leaf(&mut self, ty: &Type<'static>) -> String {
        if let Some(index) = self
            .variables
            .iter()
            .rposition(|variable| variable == ty)
            .filter(|_| self.random_below(2) == 0)
        {
            return format!("v{index}");
        }
        let leaves: Vec<&str> = LEAVES
            .iter()
            .filter(|(name, _)| *name == ty.name())
            .flat_map(|(_, leaves)| leaves.split(" | "))
            .collect();
        match ty {
            Type::List(items) if **items == Type::INT && self.random_below(2) == 0 => {
                self.pick(&["self.list", "self.set"]).to_owned()
            }
            Type::List(items) => format!(
                "[{}]",
                (0..=self.random_below(3))
                    .map(|_| self.expression(items, 0))
                    .collect::<Vec<_>>()
                    .join(", ")
            ),
            Type::Map(keys, values) => format!(
                "{{{}: {}}}",
                self.expression(keys, 0),
                self.expression(values, 0)
            ),
            _ if leaves.is_empty() => sample_expression(ty),
            _ => self.pick(&leaves).to_owned(),
        }
    }

    /// Generates an expression, and sometimes corrupts it with junk tokens.
    fn source(&mut self) -> String {
        let depth = self.random_below(4);
        let mut source = self.call(None, depth).unwrap_or_default();
        while self.random_below(6) == 0 {
            let start = source.floor_char_boundary(self.random_below(source.len() + 1));
            let end = source.floor_char_boundary(start + self.random_below(4));
            source.replace_range(start..end, self.pick(&JUNK_TOKENS));
        }
        source
    }
}

fn has_dynamic_part(node: &TypedExpr<'_>) -> bool {
    node.ty.to_string().contains("dyn") || node.children.iter().any(has_dynamic_part)
}

fn schema_and_object() -> (Value, Value) {
    let integers = |list_type: &str| {
        json!({
            "type": "array",
            "x-kubernetes-list-type": list_type,
            "items": { "type": "integer" },
        })
    };
    let schema = json!({
        "type": "object",
        "properties": {
            "n": { "type": "integer" },
            "text": { "type": "string" },
            "blob": { "type": "string", "format": "byte" },
            "list": integers("atomic"),
            "set": integers("set"),
        },
    });
    let list: Vec<usize> = (0..300).map(|i| i * 7 % 101).collect();
    (
        schema,
        json!({
            "n": 5,
            "text": "aé,".repeat(2_000),
            "blob": "AAAA".repeat(2_000),
            "list": list,
            "set": [3, 1, 2],
        }),
    )
}

fn check_expression(source: &str) -> Result<(), TestCaseError> {
    let program = match Program::new(source) {
        Ok(program) => program,
        Err(error) => {
            prop_assert!(
                matches!(error, ParseError::Syntax(_) | ParseError::TooDeep),
                "{source}: {error}"
            );
            return Ok(());
        }
    };
    let (schema, object) = schema_and_object();
    let decl = DeclType::for_rule(&schema, false).unwrap();
    let variables = [
        ("self", Type::from_decl(&decl)),
        ("authorizer", Type::Named(type_names::AUTHORIZER)),
    ];
    let checked = check::check(
        &program,
        &variables,
        Mode::Strict,
        &mut CostBudget::new(BUDGET_STEPS),
    );
    let bindings = [
        ("self", Val::Json(&object, &schema)),
        ("authorizer", permissive_authorizer()),
    ];
    let mut result = Ok(Val::Null);
    let allocated = allocation_counter::measure(|| {
        result = program.eval(&bindings, &mut CostBudget::new(BUDGET_STEPS))
    })
    .bytes_total;
    prop_assert!(
        allocated < MAX_ALLOCATED_BYTES,
        "{source}: {allocated} bytes"
    );
    if !checked.errors.is_empty() {
        return Ok(());
    }
    cost::estimate(&checked, &decl);
    let lenient = check::check(
        &program,
        &variables,
        Mode::Lenient,
        &mut CostBudget::new(BUDGET_STEPS),
    );
    prop_assert!(lenient.errors.is_empty(), "{source}: {:?}", lenient.errors);
    match result {
        _ if has_dynamic_part(&checked.root) => {}
        // The evaluator does not know the element type of a computed list that is empty.
        _ if source.contains(".sum()") => {}
        Ok(Val::Authorizer(_)) => {}
        Ok(value) => prop_assert_eq!(
            value.type_name(),
            checked.result_type().name(),
            "{}",
            source
        ),
        Err(eval_failure) => prop_assert!(
            !eval_failure.to_string().contains("no such overload"),
            "{source}: {eval_failure}"
        ),
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        rng_seed: RngSeed::Fixed(1),
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_expressions_respect_budget_and_types_without_panicking(seed: u64) {
        let source = Generator {
            state: seed,
            variables: Vec::new(),
        }
        .source();
        let outcome = std::panic::catch_unwind(|| check_expression(&source));
        prop_assert!(outcome.is_ok(), "{source}: panicked");
        outcome.unwrap()?;
    }
}
