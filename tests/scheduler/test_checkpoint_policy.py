"""Which checkpoint gives way, mostly in the example of the policy's docstring."""

from pxd.bounds import MAX_CONTEXT
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.checkpoint_policy import CheckpointPolicy, Conversation, Landmark, Tiers
from pxd.scheduler.state_checkpoints import Checkpoint

SIZE = 50
AGENT = [Checkpoint(b"agent", at, SIZE, []) for at in (10_000, 12_000, 29_000, 30_000)]
SYSTEM, USER_TURN, TOOL_CALL, PROMPT = AGENT
NO_DISK = Tiers(usable=set(AGENT), on_disk=set(), storable=set(), overdue=set())


def add_conversation(
    policy: CheckpointPolicy, checkpoints: list[Checkpoint], *, is_running: bool = False
) -> Conversation:
    last = checkpoints[-1]
    landmarks = {Landmark.PROMPT: last.position, Landmark.ANSWER: MAX_CONTEXT}
    conversation = Conversation([last.prefix], last.prefix, landmarks, set(checkpoints))
    policy.add(conversation, lambda _: last.prefix)
    conversation.is_running = is_running
    return conversation


def make_policy() -> CheckpointPolicy:
    policy = CheckpointPolicy(Capabilities(state_blocks=SIZE))
    add_conversation(policy, AGENT).landmarks |= {
        Landmark.SYSTEM_PROMPT: SYSTEM.position,
        Landmark.BEFORE_USER_TURN: SYSTEM.position,
        Landmark.USER_TURN: USER_TURN.position,
    }
    return policy


def test_each_eviction_raises_the_value_of_the_next_checkpoint() -> None:
    eviction = make_policy().choose_victims(3 * SIZE, AGENT, NO_DISK)
    assert eviction == ([TOOL_CALL, USER_TURN, SYSTEM], [])


def test_copy_on_disk_gives_way_before_one_that_must_be_written() -> None:
    tiers = NO_DISK._replace(on_disk={PROMPT}, storable={SYSTEM, USER_TURN})
    eviction = make_policy().choose_victims(2 * SIZE, [SYSTEM, USER_TURN, PROMPT], tiers)
    assert eviction == ([PROMPT, SYSTEM], [SYSTEM])


def test_checkpoint_that_the_disk_gets_anyway_gives_way_first_if_worth_a_write() -> None:
    """Otherwise a guest's turn would cost the agent its last turn, to postpone a write."""
    policy = make_policy()
    [agent] = policy.conversations
    previous = Checkpoint(b"agent", PROMPT.position - 50, SIZE, [])  # PROMPT is not worth a write.
    agent.checkpoints.add(previous)
    agent.offered = [USER_TURN, previous]
    tiers = Tiers({*AGENT, previous}, {previous}, storable={USER_TURN, PROMPT}, overdue=set())
    assert policy.choose_victims(SIZE, [PROMPT, USER_TURN], tiers) == ([USER_TURN], [USER_TURN])

    # The exception: this one is worth more than PROMPT, but less than a write.
    new = Checkpoint(b"guest", 1000, SIZE, [])
    add_conversation(policy, [new])
    assert policy.choose_victims(SIZE, [PROMPT, USER_TURN], tiers, new) == ([PROMPT], [])


def test_only_a_long_prompt_displaces_a_more_valuable_checkpoint() -> None:
    for position, expected in ((1500, None), (2500, ([SYSTEM], []))):
        policy = make_policy()
        new = Checkpoint(b"guest", position, SIZE, [])
        add_conversation(policy, [new])
        assert policy.choose_victims(SIZE, [SYSTEM], NO_DISK, new, ends_prompt=True) == expected


def test_idle_conversation_gives_way_to_a_shorter_one_in_the_end() -> None:
    policy = make_policy()
    victims = []
    for index in range(100):
        latest = Checkpoint(b"%d" % index, 5000, SIZE, [])
        add_conversation(policy, [latest])
        tiers = NO_DISK._replace(usable={PROMPT, latest})
        victims += policy.choose_victims(SIZE, [PROMPT, latest], tiers).victims
    assert victims[0] is not PROMPT
    assert victims[-1] is PROMPT


def test_request_that_is_allocated_again_counts_once() -> None:
    """That happens after each chunk of a prefix that it waits for."""
    policy = make_policy()
    [agent] = policy.conversations
    prompt = [Checkpoint(b"document", 5000, SIZE, [])]
    twins = [add_conversation(policy, prompt, is_running=True) for _ in range(3)]
    age = agent.age
    for index in [1, 2] * 10:
        twins[index].is_running = False
        twins[index] = add_conversation(policy, prompt, is_running=True)
    assert set(policy.conversations) == {agent, *twins}
    assert agent.age == age


def test_questions_about_one_document_replace_each_other() -> None:
    """Each choice of a victim walks through all conversations, and blocks the event loop."""
    policy = CheckpointPolicy(Capabilities(state_blocks=SIZE))
    document = [b"block %d" % index for index in range(300)]
    for index in range(50):
        question = b"question %d" % index
        hashes = [*document, question]
        landmarks = {Landmark.SYSTEM_PROMPT: 0, Landmark.PROMPT: len(hashes) * BLOCK_TOKENS}
        conversation = Conversation(hashes, question, landmarks, set())
        policy.add(conversation, lambda _, question=question: question)
        conversation.is_running = False
    assert policy.conversations == [conversation]
