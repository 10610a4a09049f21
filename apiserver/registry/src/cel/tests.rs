//! Tests of CEL parsing, type checking, evaluation and resource limits.

use kontiki_tree::{Value, json};

use super::overloads::CallStyle;
use super::type_names;
use super::types::Type;
use super::*;

fn evaluate(source: &str, object: &Value, schema: &Value) -> Result<String, String> {
    let program = Program::new(source).map_err(|e| e.to_string())?;
    let self_value = Val::from_json(object, schema).map_err(|e| e.to_string())?;
    let value = program
        .eval(&[("self", self_value)], &mut CostBudget::new(100_000))
        .map_err(|e| e.to_string())?;
    Ok(match value {
        Val::Bool(b) => b.to_string(),
        other => format!("{other:?}"),
    })
}

#[test]
fn typical_validation_rules_evaluate_to_true() {
    let schema = json!({
        "type": "object",
        "properties": {
            "replicas": { "type": "integer" },
            "ratio": { "type": "number" },
            "at": { "type": "string", "format": "date-time" },
            "tags": {
                "type": "array",
                "x-kubernetes-list-type": "set",
                "items": { "type": "string" },
            },
        },
    });
    let object = json!({
        "replicas": 3,
        "ratio": 1,
        "name": "web-1",
        "labels": { "a": "b" },
        "ports": [{ "port": 80 }, { "port": 443 }],
        "tags": ["x", "y"],
        "a-b": 1,
        "namespace": "n",
        "none": null,
        "at": "2026-01-02T03:04:05Z",
        "cpu": "1500m",
        "ip": "10.1.2.3",
        "url": "https://a.b:8080/c?d=e",
    });
    for rule in [
        "self.replicas >= 1 && self.replicas <= 10",
        "self.ratio + 0.5 == 1.5 && self.replicas == 3.0",
        "!has(self.nope) || self.nope > 1",
        "has(self.none) && self.none == null",
        "self.ports.all(p, p.port > 0 && p.port < 65536)",
        "self.ports.exists(p, p.port == 443) && !self.ports.exists(p, p.port == 1)",
        "self.ports.exists_one(p, p.port == 80)",
        "self.ports.map(p, p.port) == [80, 443] && self.ports.filter(p, p.port > 100).size() == 1",
        "self.ports.map(p, p.port > 100, p.port * 2) == [886]",
        "'a' in self.labels && self.labels['a'] == 'b' && !('c' in self.labels) && \
         self.labels.all(k, self.labels[k] != '')",
        "self.tags == ['x', 'y'] && 'x' in self.tags && size(self.tags + ['z']) == 3",
        "self.name.matches('^[a-z]+-\\\\d$') && self.name.startsWith('web') && \
         self.name.split('-')[1] == '1'",
        "self.a__dash__b == 1 && self.__namespace__ == 'n' && self.`a-b` == 1",
        "self.at > timestamp('2026-01-01T00:00:00Z') && self.at.getHours() == 3 && \
         self.at.getDayOfWeek() == 5",
        "duration('1h30m').getMinutes() == 90 && duration('1h') + duration('30m') > duration('1h')",
        "quantity(self.cpu).isGreaterThan(quantity('1')) && quantity('1Gi').asInteger() == \
         1073741824",
        "cidr('10.0.0.0/8').containsIP(self.ip) && ip(self.ip).family() == 4 && !isIP('x')",
        "url(self.url).getPort() == '8080' && url(self.url).getQuery()['d'] == ['e'] && \
         isURL(self.url)",
        "self.?nope.orValue(5) == 5 && self.?replicas.hasValue() && optional.of(1).value() == 1",
        "[1, 2, 3].sum() == 6 && [3, 1].min() == 1 && [1, 2].isSorted() && [1, 2, \
         1].lastIndexOf(1) == 2",
        "sets.contains([1, 2, 3], [3, 1]) && sets.intersects([1], [1, 2]) && \
         !sets.equivalent([1], [1, 2])",
        "semver('1.2.3').isLessThan(semver('1.10.0')) && \
         semver('1.0.0-a').isLessThan(semver('1.0.0')) && isSemver('v1', true)",
        "'%s has %d of %.2f'.format(['x', 2, 1.5]) == 'x has 2 of 1.50'",
        "'a,b'.replace(',', '-').upperAscii() == 'A-B' && 'héllo'.substring(1, 3) == 'él' && \
         'abc'.indexOf('c') == 2",
        "string(1) + 'x' == '1x' && int('5') == 5 && double(2) / 4.0 == 0.5 && type(1) == int && \
         7 % 4 == 3",
        "self.nope == 1 || true",
        "true || self.nope == 1",
        "[0, 1].exists(x, 1 / x == 1) && (self.replicas > 2 ? 'a' : 'b') == 'a'",
        "!format.dns1123Label().validate('ab').hasValue() && \
         format.named('uuid').value().validate('x').hasValue()",
    ] {
        assert_eq!(
            evaluate(rule, &object, &schema),
            Ok("true".into()),
            "{rule}"
        );
    }
}

#[test]
fn evaluation_errors_name_their_cause() {
    let object = json!({"a": 1});
    for (source, expected) in [
        ("self.b", "no such key: b"),
        ("[1][5]", "index out of bounds: 5"),
        ("[1.0, 0.0 / 0.0].min()", "NaN values cannot be ordered"),
        ("1 / 0", "division by zero"),
        ("9223372036854775807 + 1", "integer overflow"),
        ("1 + 'a'", "no such overload: _+_(int, string)"),
        ("x", "undeclared reference to 'x'"),
        (
            "self.a && true",
            "no such overload: expected bool, found int",
        ),
        ("[0, 1].all(x, 1 / x == 1)", "division by zero"),
    ] {
        assert_eq!(
            evaluate(source, &object, &Value::Null),
            Err(expected.into()),
            "{source}"
        );
    }
    assert!(
        evaluate("1 +", &object, &Value::Null)
            .unwrap_err()
            .starts_with("ERROR: <input>:1:")
    );
}

#[test]
fn null_and_scalars_have_no_fields() {
    let object = json!({"none": null, "count": 3});
    for source in [
        "!has(self.none.spec)",
        "self.none.?metadata.?labels.orValue({}) == {}",
        "!has(self.count.a)",
        "self.count.orValue(1) == 3",
    ] {
        assert_eq!(
            evaluate(source, &object, &Value::Null),
            Ok("true".into()),
            "{source}"
        );
    }
    assert_eq!(
        evaluate("self.none.spec", &object, &Value::Null),
        Err("no such key: spec".into())
    );
}

#[test]
fn cost_depth_and_length_limits_are_enforced() {
    let list = json!({"l": vec![1; 200]});
    for source in [
        "self.l.all(a, self.l.all(b, self.l.all(c, a + b + c > 0)))",
        "self.l.map(a, self.l.map(b, self.l)).size() > 0 && self.l.map(a, self.l.map(b, \
         self.l.map(c, c))).size() > 0",
        "lists.range(1000000000).size() > 0",
    ] {
        assert_eq!(
            evaluate(source, &list, &Value::Null),
            Err(EvalError::CostLimitExceeded.to_string()),
            "{source}"
        );
    }
    // Each level doubles the length of the string.
    let doubled = (0..16).fold("'0123456789'".to_owned(), |inner, i| {
        format!("[{inner}].map(v{i}, v{i} + v{i})[0]")
    });
    assert!(evaluate(&doubled, &list, &Value::Null).is_err());
    // Expressions just within the limits do not overflow the stack in any phase.
    let nested = (0..limits::MAX_CEL_BRACKET_DEPTH / 2).fold("self.l".to_owned(), |inner, i| {
        format!("[{inner}].map(v{i}, v{i})")
    });
    let chained = "1+".repeat(limits::MAX_CEL_DEPTH - 10) + "1";
    for long in [
        nested,
        chained,
        "(".repeat(limits::MAX_CEL_BRACKET_DEPTH)
            + "1"
            + &")".repeat(limits::MAX_CEL_BRACKET_DEPTH),
    ] {
        assert!(evaluate(&long, &list, &Value::Null).is_ok(), "{long}");
    }
    let repeat_to_max_len =
        |fragment: &str| fragment.repeat((limits::MAX_CEL_BYTES - 100) / fragment.len());
    let repeat_1000 = |fragment: &str| fragment.repeat(1_000);
    for deep in [
        format!("{}1{}", "(".repeat(3_000), ")".repeat(3_000)),
        format!("{}1{}", "[".repeat(3_000), "]".repeat(3_000)),
        format!("{}1{}", "{1:".repeat(3_000), "}".repeat(3_000)),
        repeat_to_max_len("1+") + "1",
        repeat_1000("true?1:") + "1",
        repeat_1000("1 in ") + "[1]",
        "self".to_owned() + &repeat_1000(".a"),
        "self".to_owned() + &repeat_1000("[0]"),
        // A quote inside a string literal or a comment does not hide the nesting that follows it.
        format!(r"r'\' == '' || 1{} > 0", repeat_1000("+1")),
        format!("1 // it's\n{}", repeat_1000("+1")),
        format!("''' ' ''' == '' || 1{} > 0", repeat_1000("+1")),
        // Operator chains nested in the parentheses of other chains.
        (0..40).fold("1".to_owned(), |inner, _| {
            format!("({inner}{})", "+1".repeat(150))
        }),
    ] {
        assert!(
            Program::new(&deep)
                .unwrap_err()
                .to_string()
                .contains("nests deeper"),
            "{}",
            &deep[..20]
        );
    }
    // A run of unary operators counts as one level, and so does a chain of `&&`. Only the length
    // limit bounds them.
    for long in [
        repeat_to_max_len("!") + "true",
        repeat_to_max_len("-") + "1",
        repeat_1000("self.a > 1 && ") + "true",
    ] {
        assert!(Program::new(&long).is_ok(), "{}", &long[..20]);
    }
    assert!(
        Program::new(&" ".repeat(limits::MAX_CEL_BYTES + 1))
            .unwrap_err()
            .to_string()
            .contains("longer than")
    );
}

#[test]
fn lenient_check_rejects_only_unevaluable_expressions() {
    let items = json!({"type": "object", "properties": {"x": {"type": "integer"}}});
    let schema = json!({"type": "object", "properties": {"l": {"type": "array", "items": items}}});
    let errors = |source: &str| {
        check::check_lenient(
            &Program::new(source).unwrap(),
            &[("self", Some(&schema)), ("authorizer", None)],
        )
    };
    for accepted in [
        "self.l.all(i, i.x > 0) && self.l[0].x > 1 && size(self.l) > 0",
        "optional.none().hasValue() || has(self.l) && type(1) == int",
        "1 == 1.0 && [1, 'a'] + [true] != [] && (true ? 'a' : null) != null",
        "[JSONPatch{op: 'add', value: Object.spec{a: 1}}]",
    ] {
        assert_eq!(errors(accepted), [""; 0], "{accepted}");
    }
    assert_eq!(
        errors("frob"),
        ["ERROR: <input>:1:1: undeclared reference to 'frob' (in container '')\n | frob\n | ^"]
    );
    for (rejected, expected) in [
        ("self.m == 1", "undefined field 'm'"),
        ("self.l.all(i, i.y > 0)", "undefined field 'y'"),
        ("self.l.filter(i, j)", "undeclared reference to 'j'"),
        ("frob(self)", "undeclared reference to 'frob'"),
        ("format.frob()", "undeclared reference to 'format'"),
        ("'a'.substring()", "no matching overload for 'substring'"),
        ("'a'.reverse()", "no matching overload for 'reverse'"),
        (
            "authorizer.check('get')",
            "no matching overload for 'check'",
        ),
        ("'%z'.format([1])", "unrecognized formatting clause"),
        ("'a'.find('[')", "invalid find argument"),
        ("timestamp('today')", "invalid timestamp argument"),
    ] {
        assert!(
            errors(rejected)
                .first()
                .is_some_and(|error| error.contains(expected)),
            "{rejected}: {:?}",
            errors(rejected)
        );
    }
}

#[test]
fn uses_variable_ignores_comprehension_variables() {
    let uses = |source: &str| Program::new(source).unwrap().uses_variable("oldSelf");
    assert!(uses("oldSelf.x == self.x") && uses("oldSelf.all(oldSelf, true)"));
    assert!(!uses("self.x") && !uses("self.all(oldSelf, oldSelf > 0)"));
}

/// Asserts that expressions pass the strict check and are true.
fn assert_true(sources: &[&str]) {
    let schema = json!({"type": "object", "properties": {
        "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
        "timeouts": {"type": "array", "items": {"type": "string", "format": "duration"}},
        "ttl": {"type": "string", "format": "duration"},
        "expiry": {"type": "string", "format": "date-time"},
        "unset": {"type": "string", "nullable": true},
    }});
    let object = json!({
        "set": ["a", "b"],
        "timeouts": [],
        "ttl": "2 days",
        "expiry": "9999-12-31T23:59:59Z",
        "unset": null,
    });
    let decl = schema::DeclType::for_rule(&schema, false).unwrap();
    let mut failures = Vec::new();
    for source in sources {
        let program = Program::new(source).unwrap();
        let errors = check::check(
            &program,
            &[("self", Type::from_decl(&decl))],
            check::Mode::Strict,
            &mut CostBudget::new(100_000),
        )
        .errors;
        let value = program.eval(
            &[("self", Val::Json(&object, &schema))],
            &mut CostBudget::new(100_000),
        );
        if !errors.is_empty() || !matches!(value, Ok(Val::Bool(true))) {
            failures.push(format!("{source}: {errors:?} {value:?}"));
        }
    }
    assert_eq!(failures, [""; 0]);
}

#[test]
fn kubernetes_macros_are_expanded() {
    assert_true(&[
        "[5, 6].all(i, v, v == i + 5) && {'a': 1}.exists(k, v, k == 'a' && v == 1)",
        "[1, 1].existsOne(i, v, i == v) && !{'a': 1, 'b': 1}.exists_one(k, v, v == 1)",
        "[0, 2].exists(i, v, 2 / v == i)",
        "[5, 6].transformList(i, v, i * v) == [0, 6] && [5, 6].transformList(i, v, i > 0, v) == \
         [6]",
        "{'a': 1, 'b': 2}.transformMap(k, v, v > 1, v * 2) == {'b': 4} && ['a'].transformMap(i, \
         v, v) == {0: 'a'}",
        "{'a': 1}.transformMapEntry(k, v, {v: k}) == {1: 'a'}",
        "['ccc', 'a', 'bb'].sortBy(s, s.size()) == ['a', 'bb', 'ccc']",
        "optional.of(1).optMap(x, x + 1).value() == 2 && cel.bind(a, 2, a * a) == 4",
    ]);
    assert!(
        Program::new("[1].all(a, a, true)")
            .unwrap_err()
            .to_string()
            .contains("duplicate variable name")
    );
    assert!(
        evaluate(
            "[1, 2].transformMapEntry(i, v, {'a': v})",
            &Value::Null,
            &Value::Null
        )
        .unwrap_err()
        .contains("already exists")
    );
}

#[test]
fn string_functions_match_kubernetes() {
    assert_true(&[
        r#"strings.quote('a"\né') == '"a\\"\\né"'"#,
        "'héllo héllo'.lastIndexOf('llo', 7) == 2 && 'héllo héllo'.lastIndexOf('llo', 8) == 8 && \
         'abc'.indexOf('c', 9) == -1",
        "'abc'.split('', 2) == ['a', 'bc'] && 'a,b,c'.split(',', 0) == []",
        "'%x %X %x %o %b %b'.format(['hi', 255u, -255, 8u, true, 5]) == '6869 FF -ff 10 1 101'",
        r#"'%s %s'.format([['a', 1.5], {'k': b'v'}]) == '["a", 1.500000] {"k":b"v"}'"#,
        "'%.1f %e'.format([1234.56, 1052.032911275]) == '1,234.6 1.052033×10⁰³'",
        "string(1e6) == '1e+06' && string(0.5) == '0.5'",
        "!format.dns1123LabelPrefix().validate('a-').hasValue() && \
         format.dns1123Label().validate('a-').hasValue()",
    ]);
}

#[test]
fn time_functions_match_kubernetes() {
    assert_true(&[
        "timestamp('2026-07-01T12:00:00Z').getHours('Europe/Berlin') == 14 && \
         timestamp('2026-01-01T12:00:00Z').getHours('-08:00') == 4",
        "timestamp('2026-01-01T01:00:00.5+01:00') == timestamp('2026-01-01T00:00:00Z') + \
         duration('.5s')",
        "duration('1.5s').getMilliseconds() == 1500 && duration('2562047h1ns') > \
         duration('2562047h')",
        "type(self.ttl) == google.protobuf.Duration && type(self.expiry) == \
         google.protobuf.Timestamp",
        "self.ttl == google.protobuf.Duration{seconds: 172800} && self.expiry.getFullYear() == \
         9999",
        "string(timestamp('2026-01-01T01:00:00.5-01:30') + duration('1h')) == \
         '2026-01-01T02:00:00.5-01:30'",
        "!optional.ofNonZeroValue(timestamp('0001-01-01T00:00:00Z')).hasValue()",
        "self.timeouts.sum() == duration('0s')",
    ]);
}

#[test]
fn collections_and_optionals_match_kubernetes() {
    assert_true(&[
        "optional.unwrap([optional.of(1), optional.none()]) == [1] && \
         [optional.of('a')].unwrapOpt() == ['a']",
        "optional.of(1).orValue(1 / 0) == 1 && optional.of([1]).value() == [1]",
        "[[[1], [2]], [[3]]].flatten(2) == [1, 2, 3]",
        "self.set == ['b', 'a'] && self.set + ['a', 'c'] == ['c', 'b', 'a']",
        "!has(self.unset) && self.?unset.orValue('x') == 'x'",
        "{1u: 'a'}.all(k, type(k) == uint)",
    ]);
}

#[test]
fn addresses_and_versions_match_kubernetes() {
    assert_true(&[
        "!isIP('::ffff:1.2.3.4') && !isCIDR('::ffff:1.2.3.4/120') && type(ip('::1')) == net.IP",
        "url('https://a/b c?k=x%20y+z').getQuery() == {'k': ['x y z']} && url('https://a/b \
         c').getEscapedPath() == '/b%20c'",
        "url('https://h/a%2Fb(c)').getEscapedPath() == '/a%2Fb(c)'",
        "url('https://h/%41%2F (x)').getEscapedPath() == '/A/%20%28x%29'",
        "url('///a').getEscapedPath() == '///a' && url('*').getEscapedPath() == '*'",
        "url('https://%C3%A9.com/').getHost() == 'é.com'",
        "url('https://[fe80::1%25en0]:80/').getHostname() == 'fe80::1%en0'",
        "semver('1.0.0+a') == semver('1.0.0+b') && semver('v01.2', true) == semver('1.2.0')",
        "!isSemver('1.0.0-') && !isSemver('1.0.0-01') && !isSemver('1.0-a', true)",
        "!quantity('1e20').isInteger()",
    ]);
}

/// Returns the source of an expression of type `ty`. Type parameters become `int`.
pub(super) fn sample_expression(ty: &Type<'_>) -> String {
    match ty {
        Type::List(items) => return format!("[{}]", sample_expression(items)),
        Type::Map(keys, values) => {
            return format!(
                "{{{}: {}}}",
                sample_expression(keys),
                sample_expression(values)
            );
        }
        Type::Optional(value) => return format!("optional.of({})", sample_expression(value)),
        _ => {}
    }
    let source = match ty.name() {
        "int" | "dyn" => "1",
        "uint" => "1u",
        "double" => "1.5",
        "bool" => "true",
        "string" => "'a'",
        "bytes" => "b'a'",
        "type" => "int",
        type_names::DURATION => "duration('1s')",
        type_names::TIMESTAMP => "timestamp(1)",
        type_names::QUANTITY => "quantity('1')",
        type_names::IP => "ip('::1')",
        type_names::CIDR => "cidr('::1/64')",
        type_names::URL => "url('/a?b=c')",
        type_names::SEMVER => "semver('1.2.3')",
        type_names::FORMAT => "format.uuid()",
        type_names::AUTHORIZER => "authorizer",
        type_names::PATH_CHECK => "authorizer.path('/')",
        type_names::GROUP_CHECK => "authorizer.group('')",
        type_names::RESOURCE_CHECK => "authorizer.requestResource",
        type_names::DECISION => "authorizer.path('/').check('get')",
        other => panic!("a signature names the unknown type {other:?}"),
    };
    source.to_owned()
}

/// Returns the source of a call, or `None` for a function that only macros call.
pub(super) fn call_source(name: &str, style: CallStyle, args: &[String]) -> Option<String> {
    Some(match (name, args) {
        ("@in", [a, b]) => format!("({a} in {b})"),
        _ if name.contains('@') => return None,
        _ if name.contains('_') => {
            let mut parts = name.split('_');
            let prefix = parts.next().unwrap_or_default();
            format!(
                "({prefix}{})",
                args.iter()
                    .zip(parts)
                    .map(|(arg, part)| format!("({arg}){part}"))
                    .collect::<String>()
            )
        }
        (_, [receiver, rest @ ..]) if style == CallStyle::Member => {
            format!("({receiver}).{name}({})", rest.join(", "))
        }
        _ => format!("{name}({})", args.join(", ")),
    })
}

pub(super) fn permissive_authorizer() -> Val<'static> {
    let user = crate::attributes::User::anonymous();
    Val::Authorizer(
        authorizer::Authorizer::new(&|_, _, _| true, &user, authorizer::ResourceCheck::default())
            .into(),
    )
}

#[test]
fn every_declared_overload_is_implemented() {
    let mut failures = Vec::new();
    for (name, overload) in overloads::BY_NAME
        .iter()
        .flat_map(|(name, declared)| declared.iter().map(move |overload| (name, overload)))
    {
        let args: Vec<String> = overload.params.iter().map(sample_expression).collect();
        let Some(source) = call_source(name, overload.style, &args) else {
            continue;
        };
        let program = Program::new(&source).unwrap();
        // A sample may be an invalid value, such as 'a' for a time zone. That error differs from
        // the one for a missing function.
        let is_implemented = match program.eval(
            &[("authorizer", permissive_authorizer())],
            &mut CostBudget::new(100_000),
        ) {
            Ok(value) => {
                [value.type_name(), "dyn"].contains(&overload.result.name())
                    || value.type_name() == type_names::AUTHORIZER
            }
            Err(error) => {
                !error.to_string().contains("no such overload")
                    && !error.to_string().contains("undeclared")
            }
        };
        if !is_implemented {
            failures.push(source);
        }
    }
    assert_eq!(failures, [""; 0]);
}

#[test]
fn evaluation_allocates_in_proportion_to_its_budget() {
    const STEPS: u64 = 50_000;
    let big = "a".repeat(100_000);
    let object =
        json!({"big": big, "blob": big, "l": vec![1; 1_000], "nested": vec![vec![1; 1_000]; 10]});
    let schema =
        json!({"type": "object", "properties": {"blob": {"type": "string", "format": "byte"}}});
    for source in [
        "self.l.map(x, self.big)",
        "self.l.map(x, self.blob)",
        "self.l.map(x, bytes(self.big))",
        "self.l.map(x, {self.big: 1})",
        "self.l.map(x, string(self.nested))",
        "self.l.map(x, self.nested).flatten(2)",
        "self.l.map(x, self.l.map(y, {x: y}))",
        "self.l.map(x, self.big).join()",
        "'%s'.format([self.l.map(x, self.big)])",
        "self.big.replace('', self.big)",
        "self.big.split('')",
        "self.big.findAll('')",
        "self.l.exists(x, int(self.big) > 0)",
        "self.l.exists(x, self.nested[self.big] > 0 || self[self.big] > 0)",
        "self.l.map(x, authorizer.group(self.big).resource('a'))",
    ] {
        let program = Program::new(source).unwrap();
        let variables = [
            ("self", Val::Json(&object, &schema)),
            ("authorizer", permissive_authorizer()),
        ];
        let allocated = allocation_counter::measure(|| {
            drop(program.eval(&variables, &mut CostBudget::new(STEPS)))
        })
        .bytes_total;
        assert!(allocated < 200 * STEPS, "{source}: {allocated}");
    }
}

#[test]
fn values_and_types_cannot_grow_exponentially_or_nest_without_limit() {
    let doubling = format!("[1]{}", ".map(a, {1: a, 2: a})".repeat(60));
    assert_eq!(
        evaluate(&doubling, &Value::Null, &Value::Null),
        Err(EvalError::CostLimitExceeded.to_string())
    );
    let deep = format!("[1]{}", ".map(a, [[[[[[[[a]]]]]]]])".repeat(20));
    assert!(
        evaluate(&deep, &Value::Null, &Value::Null)
            .unwrap_err()
            .contains("nests deeper")
    );
    let doubling_type = Program::new(&format!("[1]{}", ".map(a, {a: a})".repeat(60))).unwrap();
    assert_eq!(check::check_lenient(&doubling_type, &[]), [""; 0]);
    let deepest = Program::new(&("1+".repeat(limits::MAX_CEL_DEPTH - 10) + "1")).unwrap();
    let checked = check::check(&deepest, &[], check::Mode::Strict, &mut CostBudget::new(0));
    assert_eq!(
        cost::estimate(&checked, &schema::MAP_KEY),
        limits::MAX_CEL_DEPTH as u64 - 10
    );
    let big = json!("a".repeat(1 << 20));
    assert_eq!(
        Val::list(vec![Val::from_json(&big, &Value::Null).unwrap(); 100]).to_json(),
        None
    );
}

#[test]
fn find_all_is_charged_for_rescanned_text() {
    let object = json!({"text": "A".repeat(5_000)});
    assert_eq!(
        evaluate(
            "self.text.findAll('.*[^A-Z]|[A-Z]').size()",
            &object,
            &Value::Null
        ),
        Err(EvalError::CostLimitExceeded.to_string())
    );
}

#[test]
fn sort_rejects_values_without_total_order() {
    for source in ["[1.0, 0.0 / 0.0].sort()", "[1, 2.0].sort()", "[[1]].sort()"] {
        assert!(
            evaluate(source, &Value::Null, &Value::Null)
                .unwrap_err()
                .starts_with("list elements must"),
            "{source}"
        );
    }
}
