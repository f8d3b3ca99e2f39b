//! `millpond rules`.

use std::fs;

use super::*;

const FILE: &str = r#"groups:
  - name: db/errors
    interval: 1s
    rules:
      - alert: Failed
        expr: sum by (service_name) (count_over_time({service_name="db"} |= "failed" [1h]))
        for: 0s
      - alert: Panic
        search: panic
"#;

const SAMPLES_FILE: &str = "groups:
  - {name: slow, query_offset: 1m, rules: [{record: m, expr: vector(1)}]}
  - {name: fast, rules: [{alert: Early, expr: 'count_over_time({metric=`m`}[1m])'}]}
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_file_is_checked_tested_applied_listed_and_deleted() {
    let world = single_node("").await;
    let (path, node) = (world.dir.path().join("api.yml").display().to_string(), world.url(1));
    let rules = async |words: &[&str]| world.run(&[&["rules"], words, &["--node", &node]].concat()).await;
    let expect = async |words: &[&str], texts: &[&str]| {
        let printed = rules(words).await;
        assert!(texts.iter().all(|text| printed.contains(text)), "{words:?}: {printed}");
    };
    fs::write(&path, FILE.replace("0s", "soon")).unwrap();
    for words in [&["rules", "check", &path][..], &["rules", "apply", &path, "--node", &node]] {
        let error = world.run_failing(words).await;
        assert!(error.contains("api.yml:7: `for`: expected a duration"), "{error}");
    }
    fs::write(&path, FILE).unwrap();
    assert!(world.run(&["rules", "check", &path]).await.contains("1 metric, 1 match, 0 recording"));
    log(&world, 1, "db", "write failed with a panic").await;
    expect(&["test", &path, "--since", "5m"], &["Failed", "1 matching record"]).await;
    expect(&["apply", &path, "--dry-run"], &["would create"]).await;
    expect(&["list"], &["no rules"]).await;

    expect(&["apply", &path], &["created", "(2 rules)"]).await;
    world.wait_for_history(1, "Failed", "firing").await;
    expect(&["list"], &["db/errors", "Failed", "firing", "Panic"]).await;
    expect(&["alerts"], &["Failed", "firing", "db"]).await;
    expect(&["history", "--rule", "Failed"], &["firing"]).await;
    fs::write(&path, rules(&["list", "--yaml"]).await).unwrap();
    expect(&["apply", &path], &["unchanged"]).await;

    fs::write(&path, FILE.replace("db/errors", "renamed")).unwrap();
    expect(&["apply", &path], &["created"]).await;
    expect(&["list"], &["db/errors", "renamed"]).await;
    expect(&["apply", &path, "--prune"], &["deleted", "db/errors"]).await;
    assert!(!rules(&["list"]).await.contains("db/errors"));

    fs::write(&path, SAMPLES_FILE).unwrap();
    expect(&["apply", &path, "--namespace", "samples"], &["created"]).await;
    let report = world.get(1, RULES_PATH).await.text();
    assert!(report.contains("Early misses the newest samples of m"), "{report}");
    // A recording rule notifies if it keeps failing.
    rules(&["silence", "samples", "slow", "m", "--for", "1h"]).await;

    expect(&["delete", "api", "renamed"], &["deleted group"]).await;
    let error = world.run_failing(&["rules", "delete", "api", "--node", &node]).await;
    assert!(error.contains("no namespace api"), "{error}");
}
