from __future__ import annotations

import threading

import pytest

from raftsql.replica.files.background_jobs import BackgroundJobs, JobCancelled


def test_close_cancels_running_jobs() -> None:
    jobs = BackgroundJobs()
    started, events = threading.Event(), []

    def job() -> None:
        with jobs.run():
            started.set()
            try:
                while True:
                    jobs.check()
            except JobCancelled:
                events.append("cancelled")

    thread = threading.Thread(target=job)
    thread.start()
    assert started.wait(5)
    jobs.close()
    assert events == ["cancelled"]
    thread.join(5)


def test_rejects_jobs_until_reopened() -> None:
    jobs = BackgroundJobs()
    jobs.close()
    with pytest.raises(JobCancelled), jobs.run():
        pass
    jobs.open()
    with jobs.run():
        jobs.check()


def test_close_times_out_if_job_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql.replica.files.background_jobs.CLOSE_SECONDS", 0.01)
    jobs = BackgroundJobs()
    with jobs.run(), pytest.raises(TimeoutError):
        jobs.close()
