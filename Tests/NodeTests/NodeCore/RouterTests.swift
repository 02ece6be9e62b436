import JSON
import NodeCore
import ServiceKit
import Testing

@testable import Queues

private func request(_ method: String, _ target: String, by router: Router = .standard) -> Request {
    router.request(method, target) { _ in nil }
}

/// The path template of the endpoint for a request, and the values of the path.
private func entry(_ method: Method, _ path: String) -> (template: String, values: [String: String])? {
    let found = request(method.rawValue, path, by: .withEcho)
    return found.endpoint.map { ($0.operation.path, Dictionary(uniqueKeysWithValues: found.parameters.path.entries)) }
}

private func refusal(_ method: String, _ target: String) -> Request.Unroutable? {
    if case .failure(let refusal) = request(method, target).route { refusal } else { nil }
}

/// The error for a request, from the router or from reading its input.
private func problem(_ request: Request, _ body: String = "") -> NodeError? {
    do throws(NodeError) {
        let endpoint = try request.route.mapError(\.error).get()
        if case .service(.parsed(let read), _) = endpoint.target {
            _ = try read(request.parameters, Array(body.utf8).span.bytes)
        }
        return nil
    } catch {
        return error
    }
}

@Suite("Every request finds its route")
struct RouterTests {
    @Test("Each endpoint of the table is found by its template, with the values of its path")
    func everyEndpoint() {
        for operation in Router.withEcho.endpoints.map(\.operation) {
            let names = Operation.names(in: operation.path)
            let parts = operation.path.split(separator: "/").map { part in
                part.first == "{" ? "v%20-\(names.firstIndex { part.contains($0) } ?? 9)" : String(part)
            }
            let path = "/" + parts.joined(separator: "/")
            let found = entry(operation.method, path)
            #expect(found?.template == operation.path, "\(path)")
            #expect(Set(found?.values.keys ?? [:].keys) == Set(names), "\(path)")
            for value in found?.values.values ?? [:].values { #expect(value.hasPrefix("v -"), "\(path)") }
            // Deleting an item with an empty name must not delete its whole collection.
            let item = operation.method == .delete ? entry(.delete, path + "/item")?.template : nil
            let expected = item == nil || item == operation.path ? operation.path : nil
            #expect(
                entry(operation.method, path == "/" ? path : path + "/")?.template == expected,
                "a slash at the end of \(path)")
        }
    }

    @Test("Slashes in a value are percent-encoded, or plain if the template allows several segments")
    func slashes() {
        #expect(entry(.get, "/api/events/scope/a/b%2Fc")?.values == ["scope": "a/b/c"])
        #expect(entry(.get, "/api/events/scope//a")?.values == ["scope": "/a"])
        #expect(entry(.get, "/api/events/scope/a/")?.values == ["scope": "a"])
        #expect(entry(.post, "/api/bus/mailbox/team/ada/take")?.values == ["agent_id": "team/ada"])
        #expect(entry(.delete, "/api/bus/mailbox/team/ada")?.values == ["agent_id": "team/ada"])
        #expect(entry(.get, "/api/signals/a%2Fb/c")?.values == ["scope": "a/b", "pattern": "c"])
        #expect(refusal("GET", "/api/signals/a/b/c")?.error.status == 404)
    }

    @Test("A literal segment is preferred to a value, and a value to several segments")
    func precedence() {
        #expect(entry(.get, "/api/bus/history")?.template == "/api/bus/history")
        #expect(entry(.get, "/api/events/scope")?.values == ["id": "scope"])
        #expect(entry(.get, "/api/events/scope/")?.values == ["id": "scope"])
        // A mailbox may be called `a/take`, but a wrong method must not close it.
        #expect(refusal("PUT", "/api/bus/mailbox/a/take")?.allow == "POST, OPTIONS")
        #expect(refusal("PUT", "/api/bus/mailbox/take")?.allow == "DELETE, OPTIONS")
    }

    @Test(
        "An unsupported method gets 405 with the list of supported ones",
        arguments: ["/api/graph/nodes", "/api/graph/%6eodes"])
    func methods(path: String) {
        let refusal = refusal("PUT", path)
        #expect(refusal?.error.status == 405 && refusal?.allow == "GET, HEAD, POST, OPTIONS")
        #expect(refusal?.error.message == "PUT is not allowed for /api/graph/nodes; use GET, HEAD, POST, OPTIONS")
    }

    @Test(
        "An unknown path gets 404",
        arguments: [
            "//", "/api", "/api/", "/api//events", "/Api/events", "/api/event", "/api/eventss", "/api/events/a/b",
            "/ws/echo", "/ws/echo/x", "/api/groups//ack", "/api/events/scope//",
        ])
    func unknown(path: String) {
        #expect(refusal("GET", path)?.error.status == 404)
    }

    @Test(
        "A malformed URL gets 400, with or without a route",
        arguments: [
            "/api/agents/%", "/api/agents/%4", "/api/agents/%ff", "/api/%zzvents", "/none/%c3", "/none?a=%",
            "/api/events?limit=%e2%82",
        ])
    func malformed(target: String) {
        #expect(refusal("GET", target)?.error.code == .invalidRequest)
    }

    @Test("A request never has the parameters of an earlier one")
    func sharedRequests() {
        let traced = Router.standard.request(.post, "/api/events?ack=1", headers: ["traceparent": "t"])
        #expect(traced.parameters.query == ["ack": "1"] && traced.parameters.headers == ["traceparent": "t"])
        #expect(request("POST", "/api/events").parameters.isEmpty)
    }

    @Test("A query is decoded, and its names are sorted")
    func query() {
        let found = request("GET", "/v1/events/stream?b=1+2&&a&%63=%2B=&b=3")
        #expect(found.description == "GET /v1/events/stream?a=&b=1%202%2C3&c=%2B%3D")
    }

    @Test("HEAD is served as GET, and only tests have an echo")
    func serverRoutes() throws {
        #expect(request("HEAD", "/health").endpoint === request("GET", "/health").endpoint)
        guard case .node? = request("HEAD", "/health").endpoint?.target,
            case .server(.socket)? = request("GET", "/ws?agent=ada").endpoint?.target,
            case .server(.echo)? = request("GET", "/ws/echo", by: .withEcho).endpoint?.target
        else {
            Issue.record("another route")
            return
        }
    }

    @Test("Requests are counted by the labels of their routes; label 0 is for those without a route")
    func labels() throws {
        let labels = Router.standard.labels
        let rows = [
            ("POST", "/api/events", "events_write"), ("POST", "/api/%65vents", "events_write"),
            ("GET", "/api/events", "events"), ("GET", "/ws", "ws"), ("GET", "/docs", "reference"),
            ("GET", "/openapi.json", "reference"), ("GET", "/health", "health"),
        ]
        for (method, path, label) in rows {
            #expect(request(method, path).endpoint.map { labels[Int($0.label)] } == label, "\(method) \(path)")
        }
        #expect(labels[0] == "other" && labels[Int(Router.preflightLabel)] == "preflight")
        #expect(Set(labels).count == labels.count)
    }

    @Test("Soorma's routes refuse with 422, and give the reason as `detail` too")
    func dialects() {
        var world = NodeWorld()
        let tenant = world.send(
            0, .make(.get, "/v1/memory/plans", headers: ["X-Tenant-ID": String(repeating: "t", count: 257)]))
        #expect(tenant.status == 422 && tenant.object["detail"] != nil)
        let method = world.send(0, .delete("/v1/schemas"))
        #expect(method.status == 405 && method.object["detail"] != nil)
        let native = world.send(0, .get("/api/events?limit=x"))
        #expect(native.status == 400 && native.object["detail"] == nil)
    }
}

@Suite("Input that a route does not know is refused")
struct UnknownInputTests {
    @Test("A parameter that is misspelt, or appears twice although it takes one value, is refused")
    func parameters() {
        let unknown = problem(.get("/api/stream?topics=a"))
        #expect(unknown?.status == 400)
        #expect(
            unknown?.problem.hasPrefix("query parameter topics: unknown parameter; the known ones are scope, topic,")
                == true)
        #expect(
            problem(.get("/api/cluster?x=1"))?.problem == "query parameter x: unknown parameter; this route takes none")
        #expect(problem(.get("/api/events?limit=1&limit=2"))?.status == 400)
        #expect(problem(.post("/api/events?ack=1")) == nil, "all writes have it")
        #expect(problem(.get("/v1/events/stream?x=1"))?.message.contains("unknown") != true, "Soorma's own rules")
    }

    @Test("A list may be given in one parameter or in several", arguments: ["types=a&types=b", "types=a,b"])
    func lists(query: String) throws {
        let found = request("GET", "/api/stream?" + query)
        let layout = RequestLayout<StreamQuery>(.get, "/api/stream")
        #expect(found.endpoint != nil)
        #expect(try layout.read(found.parameters, body: RawSpan(), .strict).types == ["a", "b"])
    }

    @Test("An unknown field in a body with a closed schema is refused")
    func fields() {
        let unknown = problem(.post("/api/groups/g/ack"), #"{"id":"\#(id(1))","idd":1}"#)
        #expect(unknown?.problem == "idd: unknown field; the known ones are id, ids")
        #expect(problem(.post("/api/groups/g/nack"), #"{"id":"\#(id(1))","delay_ms":1}"#) == nil)
        #expect(problem(.post("/api/tasks"), #"{"description":"x","mine":1}"#)?.status == 400)
        #expect(problem(.post("/api/tasks"), #"{"description":"x","metadata":{"mine":1}}"#) == nil)
        #expect(problem(.post("/api/tasks/t/claim"), #"{"lease":1}"#)?.status == 400)
    }
}
