//! The plan `black-friday`, and the check that judges it.

use crate::check::Verdict;
use crate::check::kube::{autoscale, last, number, steps};
use crate::history::{Change, History};
use crate::plan::builtin;
use crate::sim::run::run;
use crate::sim::schedule::Schedule;

#[test]
#[ignore = "a minute in a debug build; `cargo verify release` runs the plan itself in a release build"]
fn pods_and_nodes_follow_the_load_and_the_check_would_notice_a_breach() {
    let outcome = run(&Schedule::from_plan(&builtin::plan("black-friday").unwrap()).unwrap(), false).unwrap();
    assert_eq!(outcome.violations, []);
    let history = outcome.history;
    let ready =
        steps(&history, "/registry/deployments/").into_iter().filter_map(|step| number(step.after.as_ref()?, "/status/readyReplicas"));
    let ready: Vec<i64> = ready.collect();
    assert_eq!((ready.iter().max(), ready.last()), (Some(&9), Some(&4)), "{ready:?}");
    let counts = autoscale::judge(&history).counts;
    assert!(counts.contains_key("nodes removed") && counts.contains_key("recommendations"), "{counts:?}");
    assert_eq!(last(&history, "/registry/minions/").len(), 2);
    // The same run, held to stricter promises than were made.
    for (promised, stricter, said) in [
        (r#""maxReplicas":9"#, r#""maxReplicas":8"#, "outside"),
        (r#""stabilizationWindowSeconds":15"#, r#""stabilizationWindowSeconds":150"#, "flaps"),
    ] {
        let change = |c: &Change| Change { value: c.value.as_ref().map(|value| value.replace(promised, stricter)), ..c.clone() };
        let other = History { changes: history.changes.iter().map(change).collect(), ops: history.ops.clone(), ..History::default() };
        let verdict = autoscale::judge(&other).verdict;
        assert!(matches!(verdict, Verdict::Fail(_)) && format!("{verdict:?}").contains(said), "{stricter}: {verdict:?}");
    }
}
