"""A sender has a way back from the mailboxes that it has opened, and cannot take messages from anybody else."""

from support.access import bearer
from support.world import call, respond, settle


class Agent:
    def __init__(self, node, name: str):
        self.node, self.name = node, name
        self.headers = bearer(call(node, "POST", "/api/access/tokens", {"subject": name})["token"])

    def send(self, receiver: str, content=0) -> int:
        message = {"sender": self.name, "receiver": receiver, "message_type": "query", "content": content}
        return respond(self.node, "POST", "/api/bus/messages", message, self.headers).status_code

    def close(self, agent: str) -> int:
        return respond(self.node, "DELETE", f"/api/bus/mailbox/{agent}", None, self.headers).status_code

    def take(self) -> list:
        reply = respond(self.node, "POST", f"/api/bus/mailbox/{self.name}/take?max=10", None, self.headers)
        assert reply.ok, reply.text
        return [message["content"] for message in reply.json()]


def test_a_sender_closes_only_the_mailboxes_that_nobody_else_has_used(make_cluster):
    node = make_cluster(1).start()[0]
    ada, bob = Agent(node, "ada"), Agent(node, "bob")
    assert [ada.send("typo"), ada.send("typo"), ada.send("bob"), ada.send("shared"), bob.send("shared")] == [201] * 5
    assert bob.take() == [0]
    assert [bob.close("typo"), bob.close("shared"), ada.close("shared"), ada.close("bob"), ada.close("unknown")] == [403] * 5
    assert ada.close("typo") == 204
    assert bob.send("typo", "new") == 201 and Agent(node, "typo").take() == ["new"]


def test_a_sender_at_its_share_opens_its_own_mailbox_and_receivers_take_over_theirs(make_cluster):
    node = make_cluster(1, extra=("--limit", "mailboxes=16")).start()[0]
    ada = Agent(node, "ada")
    assert [ada.send(f"r{number}") for number in range(9)] == [201] * 8 + [507]
    assert ada.take() == []
    assert [Agent(node, f"r{number}").take() for number in range(2)] == [[0], [0]]
    assert [ada.send("r8"), ada.send("r9")] == [201, 507]


def test_a_flood_of_broadcasts_displaces_only_its_own(make_cluster):
    node = make_cluster(1, extra=("--mailbox-size", "10")).start()[0]
    ada, bob, mallory = (Agent(node, name) for name in ("ada", "bob", "mallory"))
    bob.take()
    ada.send("broadcast", "important")
    for number in range(50):
        mallory.send("broadcast", number)
    assert bob.take() == ["important", *range(41, 50)]


def test_a_senders_close_spares_the_messages_on_the_other_side_of_a_partition(world):
    a, b = nodes = world.launch("a b")
    ada, bob = Agent(a, "ada"), Agent(b, "bob")
    assert [ada.send("known"), ada.send("later")] == [201, 201]
    # This waits until the node has all writes that are as old as both mailboxes.
    assert ada.close("later") == 204
    settle(nodes)
    world.cut([a], [b])
    assert [bob.send("known", "kept"), bob.send("both", "kept"), ada.send("both")] == [201] * 3
    assert ada.close("known") == 204
    assert a.request("DELETE", "/api/bus/mailbox/both", headers=ada.headers).status_code == 503
    world.heal()
    settle(nodes)
    for name in "known", "both":
        assert ada.close(name) == 403 and "kept" in Agent(a, name).take()
