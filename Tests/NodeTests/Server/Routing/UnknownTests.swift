import Kit
import Events
import NodeCore
import Testing

@testable import Server

@Suite("What a route does not know is refused")
struct UnknownTests {
    private func refusal(_ method: String, _ target: String, _ headers: String = "", _ body: String = "") -> Refusal? {
        do throws(Refusal) {
            _ = try route(method, target, headers: "Content-Type: application/json\r\n" + headers, body: body)
            return nil
        } catch {
            return error
        }
    }

    @Test("A parameter that is misspelt, or stands twice where one value is taken")
    func parameters() {
        let unknown = refusal("GET", "/api/stream?topics=a")
        #expect(unknown?.status == 400)
        #expect(
            unknown?.message.hasPrefix("query parameter topics: unknown here; the known ones are scope, topic,") == true
        )
        #expect(refusal("GET", "/api/cluster?x=1")?.message == "query parameter x: unknown here; this route takes none")
        #expect(refusal("GET", "/api/events?limit=1&limit=2")?.status == 400)
        #expect(refusal("POST", "/api/events?ack=1") == nil, "all writes have it")
        #expect(refusal("GET", "/v1/events/stream?x=1")?.message.contains("unknown here") != true, "Soorma's own rules")
    }

    @Test("A list may stand in one parameter or in several")
    func lists() throws {
        for target in ["/api/stream?types=a&types=b", "/api/stream?types=a,b"] {
            let found = try route("GET", target).route
            if case .ask(.events(.stream(let wanted))) = found { #expect(wanted.types == ["a", "b"]) }
        }
    }

    @Test("A member of a body whose shape is closed")
    func members() {
        let unknown = refusal("POST", "/api/groups/g/ack", "", #"{"id":"x","idd":1}"#)
        #expect(unknown?.message == "idd: unknown here; the body may have id, ids")
        #expect(refusal("POST", "/api/groups/g/nack", "", #"{"id":"x","delay_ms":1}"#) == nil)
        #expect(refusal("POST", "/api/tasks", "", #"{"description":"x","mine":1}"#) == nil, "tasks keep what is added")
        #expect(refusal("POST", "/api/tasks/t/claim", "", #"{"lease":1}"#)?.status == 400)
    }

    @Test("Conditions and codings that are not served")
    func headers() {
        #expect(refusal("PUT", "/api/manifests/a", "If-Match: *\r\n")?.status == 501)
        #expect(refusal("POST", "/api/events", "If-None-Match: *\r\n")?.status == 501)
        #expect(refusal("PUT", "/api/context/a/b", "If-Match: *\r\n", #"{"value":1}"#) == nil)
        let coded = refusal("POST", "/api/events", "Content-Encoding: gzip\r\n")
        #expect(coded?.status == 415 && coded?.header?.value == "identity")
        #expect(refusal("POST", "/api/events", "Content-Encoding: identity\r\n") == nil)
    }
}
