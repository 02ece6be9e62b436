import JSON
import NodeCore
import ServiceKit
import Testing
import Transport

@testable import Server

private func route(_ method: String, _ target: String, headers: String) throws(Refusal) -> Router.Destination {
    let text = Array("\(method) \(target) HTTP/1.1\r\nHost: a\r\n\(headers)\r\n".utf8)
    var parser = HTTPParser()
    guard case .request = parser.read(text.span.bytes) else {
        throw Refusal(.invalidRequest, "the request cannot be read")
    }
    return try Router.standard.route(parser.head, text.span.bytes, under: "")
}

/// Why a request is refused.
private func refusal(_ method: String, _ target: String, headers: String = "") -> Refusal? {
    do throws(Refusal) {
        _ = try route(method, target, headers: headers)
        return nil
    } catch {
        return error
    }
}

@Suite("Routing of HTTP requests")
struct HTTPRoutingTests {
    @Test("A 405 lists the served methods in the header Allow")
    func allow() {
        let refusal = refusal("PUT", "/api/graph/nodes")
        #expect(refusal?.status == 405 && refusal?.header?.value == "GET, HEAD, POST, OPTIONS")
    }

    @Test(
        "The caller is the agent of Hypha-Agent, or else of ?agent= on streams and adapters; a malformed one is refused"
    )
    func callers() throws {
        #expect(try route("GET", "/api/tasks", headers: "").agent == nil)
        for path in ["/api/context/plans/watch?agent=bob", "/a2a?agent=bob"] {
            #expect(try route("GET", path, headers: "").agent == "bob")
            #expect(try route("GET", path, headers: "Hypha-Agent: team%2Fada\r\n").agent == "team/ada")
        }
        #expect(refusal("GET", "/api/tasks?agent=bob")?.message.contains("agent: unknown parameter") == true)
        for header in ["", "%", "%ff", String(repeating: "a", count: 1_025)] {
            let refusal = refusal("GET", "/api/tasks", headers: "Hypha-Agent: \(header)\r\n")
            #expect(refusal?.status == 400 && refusal?.message.hasPrefix("Hypha-Agent: expected") == true, "\(header)")
        }
    }

    @Test("A body must be JSON, and may be missing only where it is optional")
    func contentTypes() throws {
        for type in ["application/json", "Application/JSON; charset=utf-8", "application/json\t;x=y"] {
            #expect(refusal("POST", "/api/events", headers: "Content-Type: \(type)\r\n") == nil, "\(type)")
        }
        #expect(
            refusal("PATCH", "/api/graph/nodes/a", headers: "Content-Type: application/merge-patch+json\r\n") == nil)
        for headers in ["", "Content-Type: text/plain\r\n", "Content-Type: application/jsonp\r\n"] {
            #expect(refusal("POST", "/api/events", headers: headers)?.status == 415, "\(headers)")
            #expect(refusal("POST", "/api/graph/nodes", headers: headers)?.status == 415, "\(headers)")
        }
    }

    @Test("Unsupported conditions and codings are refused")
    func conditionsAndCodings() {
        let json = "Content-Type: application/json\r\n"
        #expect(refusal("PUT", "/api/agents/a", headers: json + "If-Match: *\r\n")?.status == 501)
        #expect(refusal("POST", "/api/events", headers: json + "If-None-Match: *\r\n")?.status == 501)
        #expect(refusal("PUT", "/api/context/a/b", headers: json + "If-Match: *\r\n") == nil)
        let coded = refusal("POST", "/api/events", headers: json + "Content-Encoding: gzip\r\n")
        #expect(coded?.status == 415 && coded?.header?.value == "identity")
        #expect(refusal("POST", "/api/events", headers: json + "Content-Encoding: identity\r\n") == nil)
    }
}
