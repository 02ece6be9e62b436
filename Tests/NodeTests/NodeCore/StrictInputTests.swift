@testable import Engine
import JSON
import ServiceKit
import Testing

@testable import NodeCore

/// Tests that are generated from the route table, so that a new route is covered without a line here.
@Suite("No input is accepted and then ignored")
struct StrictInputTests {
    /// The routes that the core handles. The clients of some adapters rely on their servers ignoring unknown input.
    private static let endpoints = Router.standard.endpoints.filter { endpoint in
        switch endpoint.target {
        case .service, .node: !endpoint.operation.tag.dialect.readsModelKey
        case .exchange, .server: false
        }
    }

    private let reference = Router.standard.reference(release: "test")

    /// The smallest request that fits the schemas of a route, with further parameters and fields.
    private func send(
        _ operation: Operation, query: [String: String] = [:], fields: [(key: String, value: JSONValue)] = [],
        _ world: inout NodeWorld
    ) -> TestResponse? {
        var (path, query) = (operation.template, query)
        for parameter in operation.parameters where parameter.isRequired {
            let example = reference.shown(parameter.schema, parameter.name)
            let text = (example.elements?.first ?? example).plain
            if parameter.place == .query, query[parameter.name] == nil { query[parameter.name] = text }
            path.replace("{\(parameter.name)}", with: text.percentEncoded)
        }
        var body = operation.body.map { reference.shown($0.schema, "") }
        if !fields.isEmpty {
            var kept: [(key: String, value: JSONValue)] = []
            if case .object(let all)? = body { kept = all.filter { old in !fields.contains { $0.key == old.key } } }
            body = .object(fields + kept)
        }
        let url = query.reduce("\(encoded: path)" as URLText) { $0.adding($1.key, $1.value) }
        let request = Request.make(operation.method, url)
        return world.feed(
            .request(RequestID(1), request, by: Credential("ada", .loopback)), body?.encoded() ?? [], to: 0)
    }

    private func expectRefusal(_ response: TestResponse?, naming name: String, _ endpoint: Endpoint) {
        let status = endpoint.operation.tag.dialect.invalidStatus
        #expect(
            response?.status == status && response?.message.contains(name) == true,
            "\(endpoint.key) with \(name): \(response?.status ?? 0) \(response?.text.prefix(200) ?? "")")
    }

    @Test("Every route refuses an unknown query parameter, and an unknown field unless its body is free-form")
    func unknownNames() {
        var world = NodeWorld()
        #expect(Self.endpoints.count > 150)
        for endpoint in Self.endpoints where endpoint.operation.tag.dialect.strictness == .strict {
            expectRefusal(send(endpoint.operation, query: ["misspelt": "1"], &world), naming: "misspelt", endpoint)
            guard endpoint.operation.body.map({ Self.object($0.schema)?.isOpen == false }) ?? true else { continue }
            expectRefusal(
                send(endpoint.operation, fields: [("misspelt", .bool(true))], &world), naming: "misspelt", endpoint)
        }
    }

    @Test("Every route refuses a value of the wrong type in each of its fields and query parameters")
    func wrongTypes() {
        var world = NodeWorld()
        // The body of a chat message is read only after its chat was found.
        #expect(world.send(0, .put("/api/agents/ada"), "{}").status == 201)
        #expect(world.send(0, .post("/api/chats"), by: "ada", #"{"id":"id","chat_type":"group"}"#).status == 201)
        for endpoint in Self.endpoints {
            let operation = endpoint.operation
            for parameter in operation.parameters where parameter.place == .query && !parameter.isList {
                guard parameter.schema.violation(by: "?", at: "") != nil else { continue }
                expectRefusal(send(operation, query: [parameter.name: "?"], &world), naming: parameter.name, endpoint)
            }
            for field in operation.body.flatMap({ Self.object($0.schema) })?.fields ?? [] {
                let candidates: [JSONValue] = [.bool(true), "?", [[]]]
                guard let wrong = candidates.first(where: { field.schema.violation(by: $0, at: "") != nil }) else {
                    continue
                }
                expectRefusal(send(operation, fields: [(field.name, wrong)], &world), naming: field.name, endpoint)
            }
        }
    }

    @Test("Every command on /ws refuses an unknown field")
    func commands() {
        var world = NodeWorld()
        world.feed(.sessionOpened(SessionID(1), by: Credential("ada", .loopback)), [], to: 0)
        for command in Router.standard.commands {
            let field = command.signature.selector.map { "\($0)" }
            let selector = field.map { $0 == "channels" ? #","channels":[]"# : #","\#($0)":"a""# } ?? ""
            world.sendText(1, #"{"type":"\#(command.signature.type)","ref":7,"misspelt":1\#(selector)}"#, to: 0)
            let reply = world.sent[0].last?.text ?? ""
            #expect(
                reply.hasPrefix(#"{"type":"error","ref":7,"#) && reply.contains("misspelt"), "\(command.key): \(reply)")
        }
    }

    private static func object(_ schema: Schema) -> (fields: [Schema.Property], isOpen: Bool)? {
        switch schema {
        case .object(let fields, let isOpen): (fields, isOpen)
        case .named(_, let schema): object(schema())
        default: nil
        }
    }
}
