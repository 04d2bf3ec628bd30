from pxd.cluster.records import LostAnswers
from pxd.serving.requests.lost_answers import LostAnswerLog
from pxd.serving.requests.notice import WaitNotice
from tests.serving.views import view


async def test_lost_answer_log_counts_a_batch_request_once() -> None:
    cluster, batch = view("a"), WaitNotice()
    log = LostAnswerLog(cluster)
    for notice in (batch, batch, WaitNotice(), batch):
        log.add("why", notice)
    assert cluster.record.lost_answers == LostAnswers(2, "why")
