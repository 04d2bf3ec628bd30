"""The scheduler and its blocks under any order of events: nothing is lost, leaked or used twice."""

from tests.scheduler.state_machine import SchedulerMachine

TestSchedulerMachine = SchedulerMachine.TestCase
