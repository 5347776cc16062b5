//! From feature level 9 on, a user's action is refused if the rollout has changed since the user read it.

use starling_domain::rollouts::commands::UserAction;
use starling_domain::{Command, FeatureLevel, LogIndex, Rejection, RolloutCommand};

use crate::log::{Log, join, raise};
use crate::plans::{TestPlan, bandit, canary, pause, publish, resume, start, version};

fn steer(revision: u64, act: UserAction) -> Command {
    let name = "trial".parse().unwrap();
    let expected_revision = LogIndex::new(revision);
    Command::Rollout(RolloutCommand::Steer { name, expected_revision, act })
}

fn promote() -> UserAction {
    UserAction::Promote { full: false, winner: None }
}

pub fn commands() -> Vec<(String, Command)> {
    let promote = UserAction::Promote { full: true, winner: Some(version("v2")) };
    vec![("command-0710-v1".to_owned(), steer(41, promote))]
}

fn running(plan: TestPlan) -> Log {
    let mut log = Log::for_rollouts();
    log.accept(join(1, 9));
    log.accept(raise(9));
    log.accept(start("trial", plan));
    log
}

#[test]
fn of_two_people_who_promote_the_same_stage_one_does() {
    let mut log = running(canary());
    let seen = log.trial().revision.get();
    log.accept(steer(seen, promote()));
    let stage = log.trial().stage;
    let found = log.trial().revision;
    let rollout = "trial".parse().unwrap();
    let expected = LogIndex::new(seen);
    let refused = log.refuse(steer(seen, promote()));
    assert_eq!(refused, Rejection::RevisionMismatch { rollout, expected, found });
    assert_eq!((stage, log.trial().stage), (1, 1));
    log.accept(steer(found.get(), UserAction::Abort { reason: "late".to_owned() }));
}

#[test]
fn new_weights_of_a_bandit_stand_in_nobodys_way_but_a_pause_does() {
    let mut log = running(bandit());
    let seen = log.trial().revision.get();
    log.wait(10);
    let step = log.step();
    log.accept(publish(step, &[(1, 40), (2, 60)]));
    assert_ne!(log.trial().revision.get(), seen);
    log.accept(steer(seen, UserAction::Pause));
    assert!(matches!(log.refuse(steer(seen, UserAction::Undo)), Rejection::RevisionMismatch { .. }));
    log.accept(resume("trial"));
    log.accept(steer(seen, UserAction::Undo));
}

#[test]
fn members_that_cannot_read_it_never_meet_it() {
    let mut log = Log::running(canary());
    let needed = FeatureLevel::new(9);
    let current = FeatureLevel::new(5);
    let refused = log.refuse(steer(log.trial().revision.get(), UserAction::Pause));
    assert_eq!(refused, Rejection::FeatureNotEnabled { needed, current });
    log.accept(pause("trial"));
}
