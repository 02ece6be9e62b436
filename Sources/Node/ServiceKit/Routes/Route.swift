import CRDT
import Engine
import JSON

/// One HTTP route of a service, with its handler.
///
///     Route(.get, "/api/polls/{poll}", "Count the votes", tag: tag, needs: [.read(.memory, "polls")]) {
///         (polls, read: Read, tx) in .ok(try polls.tally(read.poll, tx))
///     }
///
/// Before the handler runs, the core has authenticated the caller, checked `needs`, waited for the request's
/// `Hypha-Clock`, refused a write that the node cannot take, and read `Input` from the path, query, headers and body.
/// `Operation.init` describes the parameters.
package struct Route<Owner: Service & ~Copyable>: Sendable {
    package private(set) var operation: Operation
    package let handler: Handler

    package init<Input: JSONRecord, Output>(
        _ method: Method, _ path: String, _ summary: String, about: String = "", tag: Tag, needs: [Need],
        traits: RequestTraits? = nil, statuses: KeyValuePairs<Int, String> = [:], audit: Audit? = nil,
        coordinated: Coordination<Owner, Input, Output>? = nil,
        handler: @escaping @Sendable (inout Owner, Input, inout Transaction) throws -> Response<Output>
    ) {
        let layout = RequestLayout<Input>(method, path)
        operation = Operation(
            method, path, summary, about: about, tag: tag, needs: needs, traits: traits, statuses: statuses,
            audit: audit, input: layout, output: Output.self)
        let strictness = tag.dialect.strictness
        self.handler = .parsed { (parameters, body) throws(NodeError) in
            let input = try layout.read(parameters, body: body, strictness)
            return BoundHandler<Owner, Input, Output>(input: input, coordination: coordinated) {
                service, input, _, tx in
                guard let audit else { return try handler(&service, input, &tx) }
                return Response(
                    outcome: try audit.run(input, parameters, &tx) { try handler(&service, input, &$0).outcome })
            }
        }
    }

    /// A route whose handler gets the body as bytes, because it stores them without building a tree, as for events.
    /// `Input` holds the other parts of the request. `rawBody` is the shape that the handler's own reader enforces.
    package init<Input: JSONRecord, Output, Body: JSONRepresentable>(
        _ method: Method, _ path: String, _ summary: String, about: String = "", tag: Tag, needs: [Need],
        traits: RequestTraits? = nil, statuses: KeyValuePairs<Int, String> = [:], audit: Audit,
        rawBody: Body.Type, coordinated: Coordination<Owner, Input, Output>? = nil,
        handler: @escaping @Sendable (inout Owner, Input, RawSpan, inout Transaction) throws -> Response<Output>
    ) {
        let layout = RequestLayout<Input>(pathNames: Operation.names(in: path), hasBody: false)
        operation = Operation(
            method, path, summary, about: about, tag: tag, needs: needs, traits: traits, statuses: statuses,
            audit: audit, input: layout, output: Output.self)
        operation.body = Operation.Body(schema: Body.jsonType.schema(.request))
        let strictness = tag.dialect.strictness
        self.handler = .parsed { (parameters, _) throws(NodeError) in
            let input = try layout.read(parameters, body: RawSpan(), strictness)
            return BoundHandler<Owner, Input, Output>(input: input, coordination: coordinated) {
                service, input, body, tx in
                Response(
                    outcome: try audit.run(input, parameters, &tx) { try handler(&service, input, body, &$0).outcome })
            }
        }
    }

    /// A route on the hot path, which allocates nothing. Its handler sends its own response and has no access to the
    /// service's state.
    package init(
        _ operation: Operation,
        direct handler: @escaping DirectHandler
    ) { (self.operation, self.handler) = (operation, .direct(handler)) }

    init(operation: Operation, handler: Handler) { (self.operation, self.handler) = (operation, handler) }

    /// Returns the route with changes to properties of its operation that have no initializer argument.
    package func with(_ change: (inout Operation) -> Void) -> Self {
        var route = self
        change(&route.operation)
        return route
    }

    /// Sets the JSON body of the route's example, for a body that needs more than its required fields.
    package func example(_ body: String) -> Self { with { $0.exampleBody = body } }

    /// Declares how a `POST` can be repeated safely.
    package func idempotent(_ kind: Operation.Idempotency) -> Self { with { $0.idempotency = kind } }

    /// Declares a status whose body is neither the route's output nor an error. See `Response.other`.
    package func responding<Body: JSONRepresentable>(_ code: Int, _ about: String, _ body: Body.Type) -> Self {
        with { $0.respond(code, about, body) }
    }
}

extension Operation {
    /// Declares a status with a body of its own, or another media type for a status.
    package mutating func respond<Body: JSONRepresentable>(_ code: Int, _ about: String, _ body: Body.Type) {
        let mediaType = (Body.self as? any TextBody.Type)?.mediaType ?? "application/json"
        statuses.removeAll { $0.code == code && $0.mediaType == mediaType }
        statuses.append(Status(code: code, about: about, schema: Body.jsonType.schema(.response), mediaType: mediaType))
    }

    /// Declares the body of a route whose handler reads the bytes itself.
    package mutating func accept<Shape: JSONRepresentable>(_ shape: Shape.Type, otherTypes: [String] = []) {
        body = Body(schema: Shape.jsonType.schema(.request), otherTypes: otherTypes)
    }

    /// Declares a body of any media type and size, which the server stores as a blob.
    package mutating func acceptUpload() {
        let schema = BlobContents.jsonType.schema(.request)
        body = Body(schema: schema, isRequired: false, mediaType: BlobContents.mediaType, acceptsAnyType: true)
        transfer = .upload
    }

    /// Declares that the server sends a blob, of any media type, if the handler responds with 200.
    package mutating func serveDownload() {
        statuses += statuses.filter { $0.code < 300 }.map {
            Status(code: $0.code, about: "It has the media type of its upload.", schema: $0.schema, mediaType: "*/*")
        }
        (transfer, headers) = (.download, ["ETag"])
    }
}

/// One command of a service on `/ws`: a JSON object with `type`, an optional `ref`, and the fields of `Input`.
///
/// It can wait and be forwarded like a route, and often shares its handler with one. An error is sent as
/// `{"type":"error","ref":…,"code":…,"message":…}`.
package struct Command<Owner: Service & ~Copyable>: Sendable {
    package let signature: CommandSignature
    package let handler: Handler

    /// Pass `selector` if several commands have the same type: this one then matches only messages that have that
    /// field.
    package init<Input: JSONRecord, Output>(
        _ type: StaticString, withField selector: StaticString? = nil, reply: CommandSignature.ReplyStyle,
        needs: [Need],
        traits: RequestTraits = RequestTraits(.write, needsWritable: false), audit: Audit,
        coordinated: Coordination<Owner, Input, Output>? = nil,
        handler: @escaping @Sendable (inout Owner, Input, inout Transaction) throws -> Response<Output>
    ) {
        signature = CommandSignature(
            type: type, selector: selector, reply: reply, needs: needs, traits: traits, audit: audit)
        self.handler = .parsed { (_, message) throws(NodeError) in
            let input = try Input(json: JSONValue(request: message), envelope: ["type", "ref"])
            return BoundHandler<Owner, Input, Output>(input: input, coordination: coordinated) {
                service, input, _, tx in
                Response(
                    outcome: try audit.run(input, RequestParameters(), &tx) {
                        try handler(&service, input, &$0).outcome
                    })
            }
        }
    }

    /// A command whose handler gets the whole message as bytes, and refuses unknown fields itself. It is for events,
    /// which are stored without building a tree.
    package init<Output>(
        _ type: StaticString, reply: CommandSignature.ReplyStyle, needs: [Need],
        traits: RequestTraits = RequestTraits(.write, needsWritable: false), audit: Audit,
        raw handler: @escaping @Sendable (inout Owner, RawSpan, inout Transaction) throws -> Response<Output>
    ) {
        signature = CommandSignature(
            type: type, selector: nil, reply: reply, needs: needs, traits: traits, audit: audit)
        self.handler = .parsed { _, _ in
            BoundHandler<Owner, NoInput, Output>(input: NoInput(), coordination: nil) { service, input, message, tx in
                Response(
                    outcome: try audit.run(input, RequestParameters(), &tx) {
                        try handler(&service, message, &$0).outcome
                    })
            }
        }
    }

    /// A command on the hot path. Its handler sends its own response and has no access to the service's state.
    package init(
        _ type: StaticString, audit: Audit,
        direct handler: @escaping DirectHandler
    ) {
        let traits = RequestTraits(.write, needsWritable: false)
        signature = CommandSignature(type: type, selector: nil, reply: .silent, needs: [], traits: traits, audit: audit)
        self.handler = .direct(handler)
    }
}

/// The part of a `Command` that does not depend on its service.
package struct CommandSignature: Sendable {
    /// The message that reports success.
    package enum ReplyStyle: Sendable {
        /// `{"type":…,"ref":…}`, only if the command has a `ref`.
        case acknowledgement(StaticString)
        /// `{"type":…,"ref":…,"data":…}` with the response's body.
        case data(StaticString)
        /// No automatic reply; the handler sends its own.
        case silent
    }

    package let type: StaticString
    package let selector: StaticString?
    package let reply: ReplyStyle
    package let needs: [Need]
    package let traits: RequestTraits
    package let audit: Audit
}

// MARK: - Coordinators

/// The node that decides a request, whichever node receives it.
package struct Coordinator: Sendable {
    package let node: ReplicaID
    /// The subject of the request, for error messages: `task t1`.
    package let subject: String
    /// Whether a majority of the members must have granted the coordinator a lease (`MajorityLease`) before it runs the
    /// handler.
    package var isStrict: Bool
    /// Whether the handler checks that lease but grants nothing. Unlike a strict one, it also runs in safe mode.
    package var checksLease = false
    /// The document for which that lease must count, if its creation decides who coordinates it.
    package var document: DocumentID?
    /// Data that only the receiving node has. The handler gets it as `Call.attachment`.
    package var attachment: JSONValue?
    /// The log entries that the coordinator must have applied before it runs the handler. By default these are all
    /// entries that the forwarding node has applied.
    package var after: VersionVector?
    /// A phrase for the error message that states the outcome if no decision arrives, such as `nothing was taken`. By
    /// default the code is `outcome_unknown`, and the message warns that the request may have taken effect.
    package var guarantee: String?
    /// Whether the request goes to a successor if the coordinator fails to respond. If false, the client gets
    /// 503, because a successor cannot know whether the request took effect.
    package var failsOver = true
    /// Whether the receiving node runs the handler itself if no decision arrives in time, as one side of a partition would. The
    /// handler's writes must then merge with the coordinator's. If it refuses the request, the client still gets 503.
    package var fallsBack = false
    /// Whether the request makes the caller's data smaller, so that a memory limit must not refuse it.
    package var freesMemory = false

    /// Whether the request waits for the majority's lease, which a node requests only once something needs it.
    package var needsLease: Bool { isStrict || checksLease }

    package init(
        _ node: ReplicaID, of subject: String, isStrict: Bool = false, attachment: JSONValue? = nil,
        after: VersionVector? = nil, guarantee: String? = nil
    ) {
        (self.node, self.subject, self.isStrict) = (node, subject, isStrict)
        (self.attachment, self.after, self.guarantee) = (attachment, after, guarantee)
    }
}

/// Makes a route's handler run at a coordinator.
///
/// The receiving node forwards the request, and responds once it has applied the coordinator's writes. It retries until
/// it gets a decision; the coordinator caches its decisions, so a retry does not run the handler again. If the
/// coordinator dies before it responds, its successor does run the handler again, so the handler must be idempotent.
package struct Coordination<Owner: Service & ~Copyable, Input: JSONRecord, Output: JSONRepresentable>: Sendable {
    package typealias Locate = @Sendable (inout Owner, Input, inout Transaction) throws -> Coordinator?
    package typealias Confirm =
        @Sendable (inout Owner, Input, _ proposal: JSONValue, inout Transaction) throws -> Response<Output>?

    let locate: Locate
    let confirm: Confirm?

    /// - Parameters:
    ///   - locate: Returns the coordinator, or nil to run the handler here. It runs before each attempt, and at the
    ///     coordinator, which must agree. It should refuse a request that no node could carry out.
    ///   - confirm: Runs at the receiving node after `Response.proposed`, following each change, until it returns a
    ///     response. If the request ends without one, the coordinator gets `Occurrence.withdrawn`.
    package init(by locate: @escaping Locate, confirm: Confirm? = nil) {
        (self.locate, self.confirm) = (locate, confirm)
    }
}

// MARK: - Handlers without their types

/// The type-erased handler of a route or command.
package enum Handler: Sendable {
    /// Parses a request's input and binds it to the handler.
    case parsed(@Sendable (RequestParameters, _ body: RawSpan) throws(NodeError) -> any Invocation)
    case direct(DirectHandler)
}

/// A handler that is bound to the parsed input of one request. It is a class, because a `Job` with any other existential
/// is copied by the Swift runtime.
package protocol Invocation: AnyObject, Sendable {
    var isCoordinated: Bool { get }
    func coordinator(_ tx: inout Transaction) throws(NodeError) -> Coordinator?
    func run(_ body: RawSpan, _ tx: inout Transaction) throws(NodeError) -> Outcome
    func confirm(_ proposal: JSONValue, _ tx: inout Transaction) throws(NodeError) -> Outcome?
}

private final class BoundHandler<Owner: Service & ~Copyable, Input: JSONRecord, Output: JSONRepresentable>: Invocation {
    typealias Run = @Sendable (inout Owner, Input, RawSpan, inout Transaction) throws -> Response<Output>

    let input: Input
    let coordination: Coordination<Owner, Input, Output>?
    let handler: Run

    init(input: Input, coordination: Coordination<Owner, Input, Output>?, handler: @escaping Run) {
        self.input = input
        self.coordination = coordination
        self.handler = handler
    }

    var isCoordinated: Bool { coordination != nil }

    func coordinator(_ tx: inout Transaction) throws(NodeError) -> Coordinator? {
        guard let locate = coordination?.locate else { return nil }
        return try tx.with(Owner.self) { try locate(&$0, input, &$1) }
    }

    func run(_ body: RawSpan, _ tx: inout Transaction) throws(NodeError) -> Outcome {
        try tx.with(Owner.self) { try handler(&$0, input, body, &$1).outcome }
    }

    func confirm(_ proposal: JSONValue, _ tx: inout Transaction) throws(NodeError) -> Outcome? {
        guard let confirm = coordination?.confirm else {
            throw NodeError(.internalError, "the route has made a proposal, and has no way to confirm it")
        }
        return try tx.with(Owner.self) { try confirm(&$0, input, proposal, &$1)?.outcome }
    }
}
