import JSON
import ServiceKit
import Testing

@testable import NodeCore

/// The rules of docs/reference/api.md, checked for the whole route table.
@Suite("The API follows one convention")
struct ConventionTests {
    /// SEMP fixes the shapes of events and signals.
    private static func isFixedBySEMP(_ operation: Operation) -> Bool {
        operation.path.hasPrefix("/api/events") || operation.path.hasPrefix("/api/signals")
    }

    private let operations = Router.standard.endpoints.map(\.operation).filter { $0.path.hasPrefix("/api/") }

    /// All parameters and fields of an operation, including nested ones.
    private func fields(of operation: Operation) -> [(name: String, schema: Schema)] {
        var found = operation.parameters.filter { $0.place != .header }.map { (name: $0.name, schema: $0.schema) }
        var seen: Set = ["NewEvent", "NewBusEvent"]
        func visit(_ schema: Schema) {
            switch schema {
            case .array(let inner, _), .map(let inner, _), .nullable(let inner): visit(inner)
            case .anyOf(let all): all.forEach(visit)
            case .named(let name, let build): if seen.insert(name).inserted { visit(build()) }
            case .object(let properties, _):
                // Everything in the event log has SEMP's envelope.
                let isEvent = properties.contains { $0.name == "seq" }
                for property in properties where !(isEvent && property.name == "timestamp") {
                    found.append((property.name, property.schema))
                    visit(property.schema)
                }
            case .text, .integer, .number, .boolean, .any: break
            }
        }
        ([operation.body?.schema] + operation.statuses.map(\.schema)).compactMap(\.self).forEach(visit)
        return found
    }

    private func isInstant(_ schema: Schema) -> Bool {
        switch schema {
        case .text(let format, _, _, _): format == "date-time"
        case .nullable(let inner): isInstant(inner)
        case .anyOf(let all): all.contains(where: isInstant)
        default: false
        }
    }

    @Test("Names are in snake_case, instants end in _at, durations in _ms, and an agent is agent_id")
    func names() {
        #expect(operations.count > 130)
        let otherNames = ["agent_name", "duration", "timeout", "interval", "delay", "ttl", "deadline", "timestamp"]
        for operation in operations where !Self.isFixedBySEMP(operation) {
            // OpenTelemetry fixes the shape of a trace with `format=otlp`.
            for (name, schema) in fields(of: operation) where name != "resourceSpans" {
                let place: Comment = "\(name) in \(operation.method.rawValue) \(operation.path)"
                // The mark of a reference must not collide with users' fields.
                #expect(name == "$blob" || name.wholeMatch(of: /[a-z][a-z0-9]*(_[a-z0-9]+)*/) != nil, place)
                #expect(isInstant(schema) == name.hasSuffix("_at"), place)
                #expect(!otherNames.contains(name) && !name.hasSuffix("_s") && !name.hasSuffix("_seconds"), place)
                #expect(name != "agent" || operation.isEndless, place)
            }
        }
    }

    @Test("Every list is an array with limit and cursor")
    func lists() {
        for operation in operations where operation.method == .get {
            let (names, place): (_, Comment) = (operation.parameters.map(\.name), "\(operation.path)")
            #expect(Set(names).isDisjoint(with: ["offset", "page", "max", "since"]), place)
            #expect(!names.contains("before") || Self.isFixedBySEMP(operation), place)
            if case .array? = operation.statuses.first(where: { $0.code == 200 })?.schema {
                #expect(operation.isPaged, place)
            } else {
                #expect(!names.contains("limit"), place)
            }
        }
    }

    @Test("Every creating request can be repeated safely, unless its response is a new secret")
    func retries() {
        let secrets = ["/api/access/tokens", "/api/access/tickets", "/api/cluster/keys"]
        // These write the resource that their body names, as a `PUT` does. No id could stand for a key, so they refuse it.
        let upserts = ["/api/workflows", "/api/graph/nodes/{id}/edges", "/api/blobs"]
        // A node belongs to one cluster for good, so a repetition gets 409.
        let once = ["/api/cluster"]
        for operation in operations where operation.method == .post {
            let place: Comment = "\(operation.path)"
            if operation.statuses.contains(where: { $0.code == 201 || $0.code == 202 }) {
                #expect((operation.idempotency == .none) == (secrets + upserts + once).contains(operation.path), place)
            }
            #expect(operation.idempotency != .inherent, "\(place) would ignore its key")
            if operation.idempotency == .byID { #expect(fields(of: operation).contains { $0.name == "id" }, place) }
        }
    }

    @Test("Routes outside /api belong to an adapter or to the node's own pages")
    func prefixes() {
        let first = Set(Router.standard.endpoints.map { $0.operation.path.split(separator: "/").first ?? "" })
        let adapters: Set<Substring> = ["compat", "v1", "mcp", "a2a", ".well-known"]
        let pages: Set<Substring> = [
            "", "agents", "health", "metrics", "ws", "docs", "openapi.json", "clients", "console",
        ]
        #expect(first.subtracting(adapters).subtracting(pages) == ["api", "authority.pem"])
    }
}
