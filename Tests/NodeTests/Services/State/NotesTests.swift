import ExampleServices
import JSON
import Testing

@testable import NodeCore

@Test("The notes service of the documentation creates a note once, and lists it")
func exampleNotes() {
    let router = Router.adding(Notes.self)
    var world = NodeWorld(clocksAheadMs: [0], router: router)
    let statuses = ["first", "first", "second"].map {
        world.send(0, router.request(.post, "/api/notes"), #"{"id":"n","text":"\#($0)"}"#).status
    }
    #expect(statuses == [201, 200, 409])
    #expect(world.send(0, router.request(.get, "/api/notes")).text == #"[{"id":"n","text":"first"}]"#)
}
