"""A notification arrives as text, whatever is in it, and its receiver stays a secret."""

import json

import pytest

from everstep.core.status.alarms import Alarm, AlarmCause
from everstep.errors import ConfigError
from everstep.launcher.config.launched import launched
from everstep.launcher.config.settings import settings_of
from everstep.launcher.config_show import show
from everstep.link.api.notify import NotDelivered, Notification, Sender, deliver, payload
from everstep.settings.receiver import Receiver, receiver
from tests.support.webhook import SECRET, webhook

ALARM = Alarm(AlarmCause.NO_LONGER_RESTARTED, "a group is no longer restarted")
ODD = (
    "ValueError: <!channel> @here ``` $(touch ran) `touch ran`; touch ran {{DATE(x)}} <at>all</at>"
)
TOLD = Notification(ALARM, f"why: {ODD}\npage: http://127.0.0.1:1/jobs/a")


def send(to: Receiver) -> None:
    sender = Sender(to)
    sender.start()
    sender.send(TOLD)
    sender.close()


def test_a_post_has_the_text_in_one_block_of_code_that_mentions_nobody():
    with webhook() as hook:
        send(Receiver(url=hook.secret_url))
    (text,) = hook.texts("group-given-up")
    assert text.startswith(
        "Everstep: a group is no longer restarted\n```\nwhy: ValueError: &lt;!channel&gt;"
    )
    assert text.endswith("/jobs/a\n```")
    assert text.count("```") == 2
    assert "@here" not in text


def test_teams_gets_a_card_of_plain_runs_and_discord_is_told_to_mention_nobody():
    card = json.dumps(payload("https://a.westus.logic.azure.com/workflows/1", TOLD))
    assert '"AdaptiveCard"' in card
    assert not any(active in card for active in ('"TextBlock"', "{{DATE", "<at>"))
    assert payload("https://discord.com/api/webhooks/1", TOLD)["allowed_mentions"] == {"parse": []}


def test_a_long_text_keeps_the_address_of_the_dashboard():
    long = Notification(ALARM, "x" * 10_000 + "\npage: here")
    text = payload("http://127.0.0.1:1", long)["text"]
    assert len(text) < 4000
    assert text.endswith("page: here\n```")


@pytest.mark.parametrize("body", ["`" * 1500, "@ " * 5000], ids=["backticks", "mentions"])
def test_a_message_for_discord_stays_within_its_limit_however_much_is_escaped(body):
    long = Notification(ALARM, f"{body}\npage: here")
    content = payload("https://discord.com/api/webhooks/1", long)["content"]
    assert len(content) <= 2000
    assert content.endswith("page: here\n```")
    assert content.count("```") == 2


def test_a_command_reads_the_text_and_runs_nothing_of_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    send(receiver("cat > 'the text'"))
    assert ODD in (tmp_path / "the text").read_text()
    assert not (tmp_path / "ran").exists()


def test_a_receiver_that_is_down_for_a_moment_gets_it_again():
    with webhook(503) as hook:
        send(Receiver(url=hook.secret_url))
    assert len(hook.posts) == 2


def test_the_last_notification_waits_as_long_as_the_receiver_asks():
    with webhook(429) as hook:
        hook.retry_after = "2"
        send(Receiver(url=hook.secret_url))
    refused_at, accepted_at = hook.times
    assert accepted_at >= refused_at + 2


@pytest.mark.parametrize("retry_after", ["3600", "Fri, 01 Jan 2100 00:00:00 GMT"])
def test_a_pause_beyond_the_exit_is_not_waited_for(retry_after, caplog):
    with webhook(429) as hook:
        hook.retry_after = retry_after
        send(Receiver(url=hook.secret_url))
    assert len(hook.posts) == 1
    assert "returned HTTP 429" in caplog.text


def test_a_password_in_the_message_of_an_exception_is_not_sent():
    with webhook() as hook:
        deliver(
            Receiver(url=hook.secret_url), Notification(ALARM, f"OSError: db://me:{SECRET}@host")
        )
    assert "OSError: db://me:SECRET@host" in hook.posts[0]["text"]


@pytest.mark.parametrize("status", [302, 404])
def test_a_refusal_is_logged_without_the_url_and_no_redirect_is_followed(status, caplog):
    with webhook(status) as hook:
        send(Receiver(url=hook.secret_url))
    assert len(hook.posts) == 1
    assert f"the receiver of --notify returned HTTP {status}" in caplog.text
    assert SECRET not in caplog.text


def test_a_command_that_fails_is_named_by_its_exit_code_alone():
    with pytest.raises(NotDelivered, match=r"^failed with exit code 3$"):
        deliver(receiver(f"exit 3 # {SECRET}"), TOLD)


@pytest.mark.parametrize(
    ("written", "remedy"),
    [
        (f"hooks.example.com/{SECRET}", "begin it with https://"),
        (f"ftp://example.com/{SECRET}", "must be an http:// or https:// URL"),
        (f"https://example.com:99999/{SECRET}", "no usable URL"),
        (f"https://example.com/a b/{SECRET}", "no usable URL"),
        (f"{SECRET}@example.com", "give a command that sends the mail"),
    ],
)
def test_a_mistake_gets_its_remedy_and_is_not_repeated(written, remedy):
    with pytest.raises(ConfigError, match=remedy) as raised:
        settings_of(["--notify", written, "train.py"], {})
    assert SECRET not in str(raised.value)


def test_only_a_loopback_url_may_have_a_path_on_the_command_line():
    for url in ("http://localhost:9093/alerts", "http://127.0.0.1/a/b", "http://[::1]:8/a"):
        assert receiver(url).url == url
    for url in ("https://example.com/a", "http://localhost/a?key=1", "http://me:pw@localhost/a"):
        with pytest.raises(ConfigError, match="set EVERSTEP_NOTIFY instead"):
            receiver(url)


def test_neither_workers_nor_the_status_nor_config_show_get_the_url(capsys):
    environ = {"EVERSTEP_NOTIFY": f"http://127.0.0.1:1/{SECRET}"}
    arguments = ["--max-restarts", "2", "train.py", "--hf-token", SECRET, "--lr", "1 e"]
    settings = settings_of(arguments, environ)
    assert settings.notify == Receiver(url=environ["EVERSTEP_NOTIFY"])
    (command,) = launched(settings, "").command
    assert command.endswith("everstep run --max-restarts 2 train.py --hf-token SECRET --lr '1 e'")
    show(["train.py"], environ)
    show(["--json", "train.py"], environ)
    assert SECRET not in f"{settings.environment} {settings!r} {capsys.readouterr().out}"
