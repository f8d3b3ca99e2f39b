//! `millpond stats`, queries that need several passes, and the limits that dashboards meet.

use futures_util::future::join_all;
use serde_json::Value;

use crate::deletes::form;
use crate::harness::{TestCluster, metric};

const API: &str = r#"{service_name="api"}"#;

/// Returns the CSV and standard error of `millpond stats`.
async fn stats(world: &TestCluster, arguments: &str) -> (String, String) {
    stats_on(world, 1, arguments).await
}

async fn stats_on(world: &TestCluster, node: u64, arguments: &str) -> (String, String) {
    let command = format!("stats {arguments} -o csv --node {}", world.url(node));
    let output = world.command(&command.split(' ').collect::<Vec<_>>()).await;
    (String::from_utf8(output.stdout).unwrap().replace("\r\n", "|"), String::from_utf8(output.stderr).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stats_measure_the_ranked_groups_and_say_what_they_leave_out() {
    let mut world = TestCluster::prepare_single(2);
    world.start_all().await;
    let lines = [
        "route=/a.* user=ann ms=10 took=1s",
        "route=/a.* user=bob ms=30 took=500ms",
        r#"{"route":"/a.*","user":"ann","ms":20}"#,
        r#"route="=1+1" user=ann ms=100"#,
        r#"route="=1+1" ms=slow"#,
        "healthz ms=NaN us=1998861234567891 ns=9007199254740993",
    ];
    world.store(1, API, &lines.map(String::from)).await;
    for (arguments, table, note) in [
        ("-healthz", "count|5|", ""),
        ("absent --by route --step 10m", "time,route,count|", ""),
        ("absent --measure count,avg(ms)", "count,avg(ms)|0,|", ""),
        ("--by route --measure count,distinct(user)", "route,count,distinct(user)|/a.*,3,2|'=1+1,2,1|,1,0|", ""),
        (
            "--by route --measure count,p50(ms),sum(ms) --limit 1",
            "route,count,p50(ms),sum(ms)|/a.*,3,20,60|",
            "more groups than",
        ),
        (
            "--by route --measure count,max(ms) --sort max(ms)",
            "route,count,max(ms)|'=1+1,2,100|/a.*,3,30|",
            "max(ms) leaves out",
        ),
        (
            "--by route,user --measure min(duration(took)) --ascending",
            "route,user,min(duration(took))|/a.*,bob,0.5|/a.*,ann,1|",
            "",
        ),
        ("user:ann --by user --step 36500d", "time,user,count|1970-01-01T00:00:00Z,ann,3|", ""),
        ("--measure max(us),max(ns)", "max(us),max(ns)|1998861234567891,9007199254740992|", "max(ns) is rounded"),
        ("--by route --measure distinct(user),count --having count>=3", "route,distinct(user),count|/a.*,2,3|", ""),
        ("--by route --having count<2 --limit 1", "route,count|,1|", ""),
        (
            "--by route --measure count,distinct(user) --having distinct(user)<2 --limit 1",
            "route,count,distinct(user)|",
            "only the first 1",
        ),
        ("--having sum(ms)>1", "", "one of the measures, a comparison"),
        ("--measure median(ms)", "", "expected count, or distinct"),
        ("--by service --measure p50(ms)", "service_name,p50(ms)|api,25|", "leaves out"),
        ("{service_name=`api`}|decolorize --by user --limit 1", "user,count|ann,3|", "more groups"),
        ("--by имя", "имя,count|,6|", "no row has a value for имя"),
        ("took:* --by took --sort took", "took,count|1s,1|500ms,1|", ""),
        ("--step 1ms", "", "at most 11000 intervals"),
    ] {
        let (found, notes) = stats(&world, arguments).await;
        assert!(
            found == table && notes.contains(note) && notes.is_empty() == note.is_empty(),
            "{arguments}: {found}\n{notes}"
        );
    }
    let cut = world.get(1, "/api/v1/search/stats?by=route&limit=1&format=csv").await;
    assert_eq!(cut.headers["x-millpond-warning"], "there are more groups than the limit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_read_pairs_that_are_separated_by_commas() {
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    let lines =
        ["queue=a, size=1.5, note=\"b,\" n=1", "queue=a, size=2, note=\"b,\" n=2", "note=\"b,\" size=4 queue=a"]
            .map(str::to_owned);
    world.store(1, API, &lines).await;
    for (arguments, table) in [
        ("--measure sum(size)", "sum(size)|7.5|"),
        ("--measure distinct(queue)", "distinct(queue)|1|"),
        ("--by queue --having count>2", "queue,count|a,3|"),
        ("{service_name=`api`}|extract() --by queue --limit 1", "queue,count|a,3|"),
        ("--by queue,note --measure count,max(size)", "queue,note,count,max(size)|a,\"b,\",3,4|"),
    ] {
        let (found, notes) = stats(&world, arguments).await;
        assert!(found == table && !notes.contains("leaves out"), "{arguments}: {found}\n{notes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_and_searches_read_the_keys_of_a_line_that_is_cut_off_or_has_too_many() {
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    let many = |pair: &dyn Fn(u32) -> String| (0..1_100).map(pair).collect::<String>();
    let lines = [
        r#"{"route":"/a","ms":1}"#.to_owned(),
        r#"{"route":"/a","ms":10,"body":"cut he"#.to_owned(),
        format!(r#"{{{}"route":"/a","ms":100}}"#, many(&|at| format!(r#""k{at}":1,"#))),
        format!("{}route=/a ms=1000", many(&|at| format!("k{at}=1 "))),
        r#"{"route":"/a","ms":5"#.to_owned(),
    ];
    world.store(1, API, &lines).await;
    assert_eq!(stats(&world, "--by route --measure count,sum(ms)").await.0, "route,count,sum(ms)|/a,5,1111|");
    assert_eq!(stats(&world, "ms:>5").await.0, "count|3|");
    for (parser, sum) in [("json", "111"), ("extract()", "1111")] {
        let query = format!("sum(sum_over_time({API} | {parser} | unwrap ms [1h]))");
        let response = world.get(1, &format!("/loki/api/v1/query?{}", form(&[("query", &query)]))).await;
        assert!(response.text().contains(&format!(r#","{sum}"]"#)), "{}", response.text());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_rank_and_count_more_series_than_fit_in_a_query() {
    let mut world = TestCluster::prepare_shards(3, 3, "", "");
    world.start_all().await;
    // Long values make few records take 80 MB as series.
    let user = |n: usize| format!("u{n} {}", "padding ".repeat(250));
    for first in (0..40_000).step_by(2_000) {
        let lines: Vec<_> = (first..first + 2_000).map(|n| format!("user={:?} ms={n}", user(n))).collect();
        world.store(1, &format!(r#"{{part="{first}"}}"#), &lines).await;
    }
    // Each query has the memory reserve of its own node, and needs memory on the others.
    for found in join_all([1, 2, 3].map(|node| stats_on(&world, node, "--measure distinct(user)"))).await {
        assert_eq!(found, ("distinct(user)|40000|".to_owned(), String::new()));
    }
    assert_eq!(metric(&world, 1, "millpond_query_extra_passes_total").await, 0);
    let (top, notes) = stats(&world, "--by user --measure sum(ms),count --limit 1").await;
    assert_eq!(top, format!("user,sum(ms),count|{},39999,1|", user(39_999)), "{notes}");
    assert!(metric(&world, 1, "millpond_query_extra_passes_total").await > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_dashboard_queries_run_and_only_drilldown_gets_a_part_of_too_many_series() {
    let mut world = TestCluster::prepare_shards(1, 1, "[limits]\nquery_series_max = 600\n", "");
    world.start_all().await;
    world.store(1, API, &(0..700).map(|n| format!("user=u{n}")).collect::<Vec<_>>()).await;
    let path = |query: &str| format!("/loki/api/v1/query_range?step=1h&{}", form(&[("query", query)]));
    let pods: String = (0..600).map(|n| format!("|checkout-service-7d9f8c6b5-{n:05}")).collect();
    let (pods, words) = (format!("{{service_name=~`api{pods}`}}"), API.to_owned() + &" !~ `(?i)noise`".repeat(17));
    for query in [&pods, &words, &vec![format!("rate({API}[1h])"); 5].join("+")] {
        let response = world.get(1, &path(query)).await;
        assert!(response.status == 200 && response.text().contains("\"api\""), "{}", response.text());
    }
    let hosts: String = (0..3_000).map(|n| format!(r"|ip-{n}\.ec2\.internal")).collect();
    assert_eq!(stats(&world, &format!("{{service_name=~`api{hosts}`}}")).await.0, "count|700|");
    // An older build could not parse the stored request.
    let refused = world.run_failing(&["delete", &words, "--since", "1h", "--yes", "--node", &world.url(1)]).await;
    assert!(refused.contains("at most 16"), "{refused}");

    let users = path(&format!("sum by (user) (count_over_time({API} | logfmt [1h]))"));
    assert!(world.get(1, &users).await.text().starts_with("maximum number of series (600)"));
    let tags = [("x-query-tags", "Source=grafana-lokiexplore-app")];
    let response =
        world.client.request(hyper::Method::GET, &(world.url(1) + &users), &tags, Default::default()).await.unwrap();
    let body: Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(body["data"]["result"].as_array().unwrap().len(), 600);
    assert!(body["warnings"][0].as_str().unwrap().starts_with("maximum number of series (600)"));
}
