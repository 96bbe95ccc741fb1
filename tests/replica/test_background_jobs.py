from __future__ import annotations

import threading

import pytest

from raftsql.replica.background_jobs import BackgroundJobs, JobCancelled


def test_close_cancels_the_running_jobs() -> None:
    jobs = BackgroundJobs()
    inside, left = threading.Event(), []

    def stay() -> None:
        with jobs.run():
            inside.set()
            try:
                while True:
                    jobs.check()
            except JobCancelled:
                left.append("left")

    thread = threading.Thread(target=stay)
    thread.start()
    assert inside.wait(5)
    jobs.close()
    assert left == ["left"]
    thread.join(5)


def test_a_closed_database_takes_no_jobs_until_it_is_opened() -> None:
    jobs = BackgroundJobs()
    jobs.close()
    with pytest.raises(JobCancelled), jobs.run():
        pass
    jobs.open()
    with jobs.run():
        jobs.check()


def test_a_job_that_never_ends_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql.replica.background_jobs.CLOSE_SECONDS", 0.01)
    jobs = BackgroundJobs()
    with jobs.run(), pytest.raises(TimeoutError, match="still being copied"):
        jobs.close()
