//! Limits of rules, their evaluation and their notifications.

use std::time::Duration;

use super::{CATALOGUE_OBJECTS_PER_KIND_MAX, KIB, MIB};

/// The maximum size of a rule file, and of its contents once aliases are expanded.
pub const RULE_FILE_BYTES_MAX: usize = 16 * MIB;
/// The maximum size of one group's YAML in a request, which is enough for `RULES_PER_GROUP_MAX` rules with long annotations.
pub const RULE_GROUP_BYTES_MAX: usize = 2 * MIB;
/// The maximum nesting of a rule file. A label is at depth 6.
pub const YAML_DEPTH_MAX: usize = 32;
/// The maximum length of the name of a namespace, a group or a rule.
pub const RULE_NAME_BYTES_MAX: usize = 255;
/// The maximum number of rules in a group, which are evaluated one after another.
pub const RULES_PER_GROUP_MAX: usize = 1_000;
/// The maximum number of rules of one tenant, so that it cannot keep others from adding any.
pub const RULES_PER_TENANT_MAX: usize = 10_000;
/// The maximum number of rules in the cluster. Each may have a state in the catalogue.
pub const RULES_MAX: usize = 16_000;
/// The maximum number of labels, annotations, receivers or `by` names of a rule.
pub const RULE_PARTS_MAX: usize = 64;
/// The maximum number of regular expressions in the templates of a group, which bounds the time to check a file.
pub const RULE_GROUP_REGEXES_MAX: usize = 1_000;
/// The default time between a group's evaluations, as in Prometheus.
pub const RULE_INTERVAL: Duration = Duration::from_mins(1);
/// The shortest interval.
pub const RULE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest duration in a rule file.
pub const RULE_DURATION_MAX: Duration = Duration::from_hours(366 * 24);
/// The maximum size of a group or a rule's state after decompression.
pub const RULE_OBJECT_RAW_BYTES_MAX: usize = 8 * MIB;
/// The maximum size of an alert's labels, so that its history fits in a record's fields.
pub const ALERT_LABELS_BYTES_MAX: usize = 8 * KIB;
/// The stored size up to which a rule keeps its waiting notifications, however little room its tenant has.
pub const RULE_STATE_BYTES_KEPT: usize = 32 * KIB;

/// The number of queries that the evaluator runs at once, which leaves most of `QUERIES_RUNNING_MAX` to users.
pub const RULE_QUERIES_MAX: usize = 4;
/// The number of those that one tenant may use, so that its slow rules do not delay others'.
pub const RULE_QUERIES_PER_TENANT_MAX: usize = 2;
/// The age up to which missed evaluations are made up for.
pub const RULE_CATCH_UP_MAX: Duration = Duration::from_hours(1);
/// The first and the longest pause after a transient failure to evaluate or notify.
pub const RULE_RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// The number of timeouts after which an evaluation is skipped.
pub const RULE_TIMEOUTS_MAX: u32 = 3;
/// The interval at which the evaluator stores how far all rules have been evaluated. Its successor repeats the rest.
pub const RULE_CHECKPOINT_EVERY: Duration = Duration::from_mins(1);
/// The interval at which the evaluator stores that writes are accepted. Its successor may take an outage to be longer by this much.
pub const RULE_HEARTBEAT_EVERY: Duration = Duration::from_secs(5);
/// The time within which a rule with the query of a removed one goes on where that has stopped.
pub const RULE_MOVE_WITHIN: Duration = Duration::from_mins(1);
/// How long the alerts of a deleted rule wait for a new rule with its name and labels, and such a rule with another query for the deletion.
pub const RULE_HANDOVER_WAIT: Duration = Duration::from_secs(10);
/// The default and the maximum of `alerts.sender_wait`. The default is the longest pause of Loki's own clients.
pub const SENDER_WAIT: (Duration, Duration) = (Duration::from_mins(5), Duration::from_mins(30));
/// The time for which a shard may be without a leader before anyone notices. Shorter interruptions are no outage.
pub const OUTAGE_UNNOTICED: Duration = Duration::from_secs(2);
/// The time until a sender's first retry. The agent waits 15 seconds for a node that hangs, and most others ten.
pub const SENDER_FIRST_RETRY: Duration = Duration::from_secs(20);
/// The time after which a rule that keeps failing tells its receivers, at the latest.
pub const RULE_FAILING_AFTER: Duration = Duration::from_mins(5);
/// The longest silence of a rule.
pub const SILENCE_MAX: Duration = Duration::from_hours(30 * 24);
/// The time for which match rules ignore the history of an import that has stopped announcing itself. It exceeds the time that a
/// new evaluator reads again.
pub const IMPORT_NOTICE_TTL: Duration = Duration::from_mins(30);
/// The number of a tenant's imports that match rules can ignore at once.
pub const IMPORT_NOTICES_MAX: usize = 64;
/// The timeout for the evaluator's report on the health of rules.
pub const RULE_REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// The maximum length of an error in that report, so that it fits in one message even if every rule fails.
pub const RULE_ERROR_BYTES_MAX: usize = 400;

/// The interval at which match rules look for new records. With a commit and a request, that notifies within two seconds.
pub const MATCH_POLL: Duration = Duration::from_secs(1);
/// The maximum number of records that a match rule reads from a shard at once.
pub const MATCH_RECORDS_PER_READ: u32 = 2_000;
/// The interval at which a match rule without matches stores its offsets. After a failover it reads the rest again.
pub const MATCH_CHECKPOINT_EVERY: Duration = Duration::from_mins(10);
/// The maximum number of label sets in a match rule's notification. Further records are counted together.
pub const MATCH_GROUPS_MAX: usize = 50;

/// The number of sample lines per alert.
pub const ALERT_LINES: usize = 5;
/// The length at which a sample line is cut. All of them fit in 2 KiB with their timestamps.
pub const ALERT_LINE_BYTES_MAX: usize = 370;
/// The number of alerts per notification that get sample lines. Each costs a query.
pub const ALERTS_WITH_LINES_MAX: usize = MATCH_GROUPS_MAX + 1;
/// The time for which a notification waits for its sample lines. It is longer than an election.
pub const ALERT_LINES_DEADLINE: Duration = Duration::from_secs(5);
/// The length at which an expanded annotation is cut.
pub const ALERT_ANNOTATION_BYTES_MAX: usize = 16 * KIB;
/// The size of the annotations of one notification in JSON, which its alerts share equally.
pub const NOTIFICATION_ANNOTATIONS_BYTES_MAX: usize = 2 * MIB;
/// The least that each alert gets of that, so that a summary and a link fit.
pub const ALERT_ANNOTATIONS_BYTES_MIN: usize = KIB;
/// The interval at which firing alerts are sent to Alertmanager again, as in Prometheus.
pub const ALERT_RESEND_EVERY: Duration = Duration::from_mins(1);
/// How long Alertmanager holds a match or an alert that ended before it was sent. It exceeds the default `group_interval`, within
/// which Alertmanager would notify nobody.
pub const ALERT_HOLD: Duration = Duration::from_mins(6);
/// The interval of reminders to webhooks and Slack, which is Alertmanager's default.
pub const ALERT_REMINDER_EVERY: Duration = Duration::from_hours(4);
/// The time for which a notification is retried.
pub const NOTIFICATION_AGE_MAX: Duration = Duration::from_hours(24);
/// The maximum number of a rule's notifications that wait for a receiver: a day of one per minute.
pub const NOTIFICATIONS_WAITING_MAX: usize = 1_500;
/// The timeout for a request to a receiver.
pub const RECEIVER_DEADLINE: Duration = Duration::from_secs(10);
/// The most that is read of a receiver's response.
pub const RECEIVER_RESPONSE_BYTES_MAX: usize = 4 * MIB;
/// The number of a tenant's alerting metric rules that are evaluated at once, and of its rules that store history at once. Each has
/// its state decoded, which can be far larger than what the quota counts.
pub const RULE_STATES_DECODED_MAX: usize = 4;
/// The number of one tenant's concurrent requests to a receiver other than Slack.
pub const RECEIVER_REQUESTS_MAX: usize = 4;
/// The rate at which a tenant's match rules change large states, and that at which it repeats large requests to one receiver.
pub const RULE_WORK_BYTES_PER_MS: usize = 128;
/// A smaller change or notification takes less than a millisecond, and does not count.
pub const RULE_WORK_FREE_BYTES: usize = 8 * KIB;
/// The longest `Retry-After` that is obeyed.
pub const RECEIVER_RETRY_AFTER_MAX: Duration = Duration::from_mins(10);
/// The time between two messages to a Slack webhook, which is Slack's rate limit.
pub const SLACK_MESSAGE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of alerts that a Slack message describes, which keeps it below Slack's limit of 40,000 characters.
pub const SLACK_ALERTS_MAX: usize = 10;
/// The length at which the labels and annotations of an alert are cut in a Slack message.
pub const SLACK_TEXT_BYTES_MAX: usize = KIB;

/// The maximum number of evaluations per rule in a backtest: a year of minutes, or a week of seconds.
pub const BACKTEST_EVALUATIONS_MAX: u64 = 610_000;
/// The number of evaluations in one query of a backtest.
pub const BACKTEST_POINTS_PER_QUERY: u32 = 1_440;
/// The number of alerts that a backtest lists per request.
pub const BACKTEST_ALERTS_LISTED: usize = 1_000;
/// The number of backtests that one tenant runs at once. Each keeps its group compiled.
pub const BACKTESTS_PER_TENANT_MAX: usize = 2;

const _: () = assert!(SENDER_WAIT.1.as_secs() < RULE_CATCH_UP_MAX.as_secs());
const _: () = assert!(2 * MATCH_CHECKPOINT_EVERY.as_secs() < IMPORT_NOTICE_TTL.as_secs());
const _: () = assert!(RULES_MAX < CATALOGUE_OBJECTS_PER_KIND_MAX);
const _: () = assert!(RULES_MAX * (RULE_ERROR_BYTES_MAX + 100) < super::MESSAGE_BYTES_MAX);
const _: () = assert!(RULE_QUERIES_MAX < super::QUERIES_RUNNING_MAX);
