import ExampleServices
import JSON
import Testing

@testable import NodeCore

@Suite("Polls")
struct PollsTests {
    private let router = Router.adding(Polls.self)

    @Test("A vote at one node ends a long poll at another")
    func quorum() {
        var world = NodeWorld(clocksAheadMs: [0, 0], router: router)
        world.link(0, 1)
        let vote = router.request(.put, "/api/polls/lunch/vote")
        #expect(world.send(0, vote, by: "ada", #"{"option":"pizza"}"#).text == #"{"counts":{"pizza":1}}"#)
        #expect(world.send(0, vote, by: "ada", #"{"opton":"pizza"}"#).status == 400)

        world.begin(router.request(.get, "/api/polls/lunch?quorum=2&wait_ms=5000"), at: 1)
        world.deliver()
        #expect(world.responses(1).isEmpty)
        _ = world.send(0, vote, by: "bob", #"{"option":"soup"}"#)
        world.deliver()
        #expect(world.responses(1).map(\.text) == [#"{"counts":{"pizza":1,"soup":1}}"#])
    }
}
