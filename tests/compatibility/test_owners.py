"""The protocol's names of 0.3.0, which spoke of sites where it now has owners."""

from dataclasses import replace

from zoray.estimators.spsa import TwoSided
from zoray.protocol.assign import deadline, note_duration
from zoray.protocol.messages import Kind, ReplicaReady, Tick
from zoray.protocol.state import Member, Settings, initial_state
from zoray.protocol.state_machine import transition


def test_a_member_and_its_durations_have_a_site():
    assert replace(Member(0, site="a"), site="b").site == "b"
    state = initial_state(Settings(1, TwoSided(2), lambda step: 0.1), 0, bytes(32))
    note_duration(state, Kind.PASS, 2.0, site="a")
    assert state.site_durations == {"a": {Kind.PASS: (2.0,)}} and deadline(state, Kind.PASS, site="a") == 6.0
    assert replace(state, site_durations={}).site_durations == {}


def test_settings_with_sites_go_on_without_one_that_is_away():
    owners = {Kind.PASS: ("a", "b")}
    settings = Settings(1, TwoSided(2), lambda step: 0.1, sites=("a", "b"), site_timeout=5.0, owners=owners)
    state, _ = transition(initial_state(settings, 0, bytes(32)), ReplicaReady("r0@a", 0), 0.0)
    state, _ = transition(state, Tick(), 6.0)
    assert [item.part for item in state.left_out] == [1]
