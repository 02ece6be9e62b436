import Kit
import CRDT
import Engine
import Gossip
import JSON
import PollsExample
import Testing

@Suite("Polls")
struct PollsTests {
    @Test("An agent has one vote, and may change it")
    func votes() throws {
        let settings = NodeSettings(name: "n", replica: ReplicaID(1), advertise: Address(ipv4: 0x7f00_0001, port: 7946))
        let now = Instant(milliseconds: 0)
        var engine = Engine(settings, Polls.declarations, wallMilliseconds: 1, now: now, dice: Dice(seed: 1))

        func ask(_ request: Polls.Request, by agent: String? = nil, _ body: String = "") throws -> String {
            var effects = Effects()
            var reaction = Reaction(now: now, taking: &effects)
            let call = Call(id: RequestID(1), caller: .node(as: agent))
            try Polls().answer(request, call, Array(body.utf8).span.bytes, &engine, &reaction)
            guard case .reply(_, _, let answer)? = reaction.effects.last else { return "no reply" }
            return String(decoding: reaction.bytes[answer], as: UTF8.self)
        }

        #expect(try ask(.vote(poll: "lunch"), by: "ada", #"{"option":"pizza"}"#) == #"{"pizza":1}"#)
        #expect(try ask(.vote(poll: "lunch"), by: "bob", #"{"option":"pizza"}"#) == #"{"pizza":2}"#)
        #expect(try ask(.vote(poll: "lunch"), by: "ada", #"{"option":"pasta"}"#) == #"{"pasta":1,"pizza":1}"#)
        #expect(try ask(.votes(poll: "lunch")) == #"{"pasta":1,"pizza":1}"#)
        #expect(throws: NodeError.self) { try ask(.vote(poll: "lunch"), #"{"option":"pizza"}"#) }
    }

    @Test("The routes are in the reference")
    func reference() {
        let reference = APIReference(version: "1", operations: Polls.routes.map(\.operation), schemas: [])
        #expect(reference.openAPI["paths"]?["/api/polls/{poll}/vote"]?["put"]?["summary"]?.string != nil)
    }
}
