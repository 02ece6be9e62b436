import Kit
import Engine
import NodeCore
import Testing
import Transport

@testable import Server

/// The endpoints of a path.
private func find(_ path: String) -> Router.Match? {
    let bytes = Array(path.utf8)
    return Router.withEcho.find(bytes.span.bytes, 0..<bytes.count)
}

/// The path template of the endpoint for a request, and the values of the path.
private func entry(_ method: Method, _ path: String) -> (template: String, values: [String: String])? {
    let bytes = Array(path.utf8)
    guard let found = find(path)?.entry(method, bytes.span.bytes) else { return nil }
    return (found.entry.endpoint.operation.path, found.values)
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

@Suite("Every request finds its route")
struct RouterTests {
    @Test("Each endpoint of the table is found by its template, with the values of its path")
    func everyEndpoint() {
        for operation in (Route.endpoints + [Route.echoEndpoint]).map(\.operation) {
            let names = operation.pathNames
            let parts = operation.path.split(separator: "/").map { part in
                part.first == "{" ? "v%20-\(names.firstIndex { part.contains($0) } ?? 9)" : String(part)
            }
            let path = "/" + parts.joined(separator: "/")
            let found = entry(operation.method, path)
            #expect(found?.template == operation.path, "\(path)")
            #expect(Set(found?.values.keys ?? [:].keys) == Set(names), "\(path)")
            for value in found?.values.values ?? [:].values { #expect(value.hasPrefix("v -"), "\(path)") }
            #expect(
                entry(operation.method, path == "/" ? path : path + "/")?.template == operation.path,
                "a slash at the end of \(path)")
        }
    }

    @Test("Slashes in a value are percent-encoded, or plain where the template allows several segments")
    func slashes() {
        #expect(entry(.get, "/api/events/scope/a/b%2Fc")?.values == ["scope": "a/b/c"])
        #expect(entry(.get, "/api/events/scope//a")?.values == ["scope": "/a"])
        #expect(entry(.get, "/api/events/scope/a/")?.values == ["scope": "a"])
        #expect(entry(.post, "/api/bus/mailbox/team/ada/take")?.values == ["agent": "team/ada"])
        #expect(entry(.delete, "/api/bus/mailbox/team/ada")?.values == ["agent": "team/ada"])
        #expect(entry(.get, "/api/signals/a%2Fb/c")?.values == ["scope": "a/b", "pattern": "c"])
        #expect(find("/api/signals/a/b/c") == nil)
    }

    @Test("A written-out segment is preferred to a value, and a value to several segments")
    func precedence() {
        #expect(entry(.get, "/api/bus/history")?.template == "/api/bus/history")
        #expect(entry(.get, "/api/events/scope")?.values == ["id": "scope"])
        #expect(entry(.get, "/api/events/scope/")?.values == ["id": "scope"])
        // A mailbox may be called `a/take`, but a wrong method must not close it.
        #expect(find("/api/bus/mailbox/a/take")?.allow == "POST, OPTIONS")
        #expect(find("/api/bus/mailbox/take")?.allow == "DELETE, OPTIONS")
    }

    @Test(
        "A method that a path does not serve is 405, with those that it does",
        arguments: ["/api/nodes", "/api/%6eodes"])
    func methods(path: String) {
        #expect(find(path)?.allow == "GET, HEAD, POST, OPTIONS")
        let refusal = refusal("PUT", path)
        #expect(refusal?.status == 405 && refusal?.header?.value == "GET, HEAD, POST, OPTIONS")
        #expect(refusal?.message == "PUT is not served at /api/nodes; use GET, HEAD, POST, OPTIONS")
    }

    @Test(
        "An unknown path is 404",
        arguments: [
            "//", "/api", "/api/", "/api//events", "/Api/events", "/api/event", "/api/eventss", "/api/events/a/b",
            "/ws/echo", "/ws/echo/x", "/api/groups//ack", "/api/events/scope//",
        ])
    func unknown(path: String) {
        #expect(refusal("GET", path)?.status == 404)
    }

    @Test("HEAD is served as GET, OPTIONS is a browser's preflight everywhere, and tests have an echo")
    func shellsOwn() throws {
        guard case .ask(.status(.health)) = try route("HEAD", "/health").route,
            case .preflight = try route("OPTIONS", "/nowhere").route,
            case .socket(agent: "ada", key: nil) = try route("GET", "/ws?agent=ada").route,
            case .echo = try route("GET", "/ws/echo", by: .withEcho).route
        else {
            Issue.record("another route")
            return
        }
    }

    @Test("Requests are counted by the labels of their routes; label 0 is for those without a route")
    func labels() throws {
        let router = Router.whole
        let rows = [
            ("POST", "/api/events", "events_write"), ("POST", "/api/%65vents", "events_write"),
            ("GET", "/api/events", "events"), ("GET", "/ws", "ws"), ("OPTIONS", "/", "preflight"),
            ("GET", "/docs", "reference"), ("GET", "/openapi.json", "reference"), ("GET", "/health", "health"),
        ]
        for (method, path, label) in rows {
            #expect(router.labels[Int(try route(method, path).label)] == label, "\(method) \(path)")
        }
        #expect(router.labels[0] == "other" && Set(router.labels).count == router.labels.count)
        #expect(router.postEvent != nil, "the short way for events")
    }

    @Test("The caller is the agent of Hypha-Agent, or else of ?agent=; a malformed one is refused")
    func callers() throws {
        #expect(try route("GET", "/api/tasks", headers: "").agent == nil)
        #expect(try route("GET", "/api/tasks?agent=bob", headers: "").agent == "bob")
        #expect(
            try route("GET", "/api/tasks?agent=bob", headers: "Hypha-Agent: team%2Fada\r\n").agent == "team/ada")
        for header in ["", "%", "%ff", String(repeating: "a", count: 1_025)] {
            let refusal = refusal("GET", "/api/tasks", headers: "Hypha-Agent: \(header)\r\n")
            #expect(refusal?.status == 400 && refusal?.message.hasPrefix("Hypha-Agent: expected") == true, "\(header)")
        }
    }

    @Test("Bodies must be JSON, unless there is none where it is optional")
    func contentTypes() throws {
        for type in ["application/json", "Application/JSON; charset=utf-8", "application/json\t;x=y"] {
            #expect(refusal("POST", "/api/events", headers: "Content-Type: \(type)\r\n") == nil, "\(type)")
        }
        #expect(refusal("PATCH", "/api/nodes/a", headers: "Content-Type: application/merge-patch+json\r\n") == nil)
        for headers in ["", "Content-Type: text/plain\r\n", "Content-Type: application/jsonp\r\n"] {
            #expect(refusal("POST", "/api/events", headers: headers)?.status == 415, "\(headers)")
            #expect(refusal("POST", "/api/nodes", headers: headers)?.status == 415, "\(headers)")
        }
    }

    @Test("Soorma's routes refuse with 422, and tell the reason as `detail`, too")
    func soorma() {
        let tenant = "X-Tenant-ID: \(String(repeating: "t", count: 257))\r\n"
        let refused = refusal("GET", "/v1/agents", headers: tenant)
        #expect(refused?.status == 422 && refused?.isSoorma == true)
        #expect(refusal("DELETE", "/v1/schemas")?.isSoorma == true)
        #expect(refusal("GET", "/api/events?limit=x")?.status == 400)
        #expect(refusal("GET", "/api/events?limit=x")?.isSoorma == false)
    }
}
