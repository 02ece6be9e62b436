import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit
import Spending

extension Models {
    package static let routes: [Route<Self>] =
        ModelEndpoint.allCases.map(route) + storedResponseRoutes + [estimateRoute, listRoute, itemRoute]
        + [
            Route(
                .get, "/api/model-limits", "List the limits on model calls", tag: Spending.tag, needs: Spending.reading
            ) {
                (_, page: Page<Name>, tx) in
                try page.response(sorting: SettingKind.limits.keys(tx), tx.meter) { key in
                    try LimitScope(key: key).map { try LimitView($0, SettingDocument(.limits, key: key), tx) }
                }
            }
        ]
        + limitRoutes("/api/model-limits/cluster", "the limit on all model calls", ClusterScope.self) { _ in
            LimitScope(.cluster, "")
        }
        + limitRoutes(
            "/api/model-limits/{scope}/{name...}", "the limit for an agent, model or provider", NamedScope.self
        ) {
            LimitScope($0.kind, $0.name)
        }

    /// The routes of the vendors' APIs. Their clients send a `ModelKey`, and get errors in the vendor's shape.
    static func tag(_ endpoint: ModelEndpoint) -> Tag {
        var dialect = Dialect()
        (dialect.strictness, dialect.readsModelKey) = (.ignoringUnknownFields, true)
        dialect.audience = Rights.modelAudience
        (dialect.errorBody, dialect.errorSchema) = ({ endpoint.errorBody($0) }, ModelEndpoint.errorSchema)
        return Tag("Models", dialect: dialect)
    }

    // MARK: - Calls

    private struct CallHeaders: JSONRecord {
        var features: [Name: String] = [:], contentType = "", isBeta = false

        static let fields: [JSONField<Self>] =
            ModelEndpoint.featureHeaders.map { name in
                .field(name, \.features[Name(name)], .optional(.text), "Passed on to the provider.").inHeader
            } + [
                .field("Content-Type", \.contentType, .text, "The type of the body.").inHeader,
                .field("beta", \.isBeta, .bool, "Passed on to a provider of the same dialect.").inQuery,
            ]
    }

    /// The part of a request body that the node reads.
    struct CallBody: JSONRecord {
        var model: Name = "", others: [(key: Name, value: JSONValue)] = []

        static let fields: [JSONField<Self>] = [
            .required("model", \.model, .name(bytes: RequestedModel.nameBytes), "A name from `GET /v1/models`."),
            .rest(\.others),
        ]
    }

    private static func summary(of endpoint: ModelEndpoint) -> String {
        switch endpoint {
        case .chat: "Call a model with OpenAI's Chat Completions API"
        case .responses: "Call a model with OpenAI's Responses API"
        case .compact: "Compact a conversation with OpenAI's Responses API"
        case .inputTokens: "Count the tokens of a request to OpenAI's Responses API"
        case .messages: "Call a model with Anthropic's Messages API"
        case .countTokens: "Count the tokens of a request to Anthropic's Messages API"
        case .completions: "Call a model with OpenAI's legacy Completions API"
        case .embeddings: "Create embeddings"
        case .speech: "Generate speech from text"
        case .transcriptions: "Transcribe audio"
        case .translations: "Translate audio into English text"
        }
    }

    private static func otherResponses(of endpoint: ModelEndpoint) -> [Operation.Status] {
        let stream = Operation.Status.alternative("text/event-stream", "With `stream`, its events.")
        return switch endpoint {
        case .chat, .responses, .messages, .completions: [stream]
        case .compact, .inputTokens, .countTokens, .embeddings: []
        case .speech: [.alternative("audio/*", "The audio.")]
        case .transcriptions, .translations:
            [stream, .alternative("text/plain", "Text, if `response_format` selects it.")]
        }
    }

    private static func route(_ endpoint: ModelEndpoint) -> Route<Self> {
        Route(
            .post, endpoint.path, summary(of: endpoint),
            about:
                "The request and the response are those of the vendor's API. Each model in it needs `use model NAME`.",
            tag: tag(endpoint), needs: [.use(.model)], traits: .read,
            statuses: [
                200: "The provider's response.", 404: "No gateway serves this model.",
                429: "A budget or a limit refuses the call.", 502: "All providers have failed.",
                503: "No gateway is connected, or all providers are overloaded.", 504: "All providers have timed out.",
            ], audit: .exempt(.provider), rawBody: CallBody.self
        ) { (models, input: CallHeaders, body, tx) -> Response<JSONValue> in
            let requested = try RequestedModel(in: body, endpoint, contentType: input.contentType)
            let (model, turn) = (requested.name, requested.turn)
            try tx.check(.use, .model, model)
            guard let id = tx.call.request else { throw NodeError(.notImplemented, "model calls need HTTP") }
            var offer = GatewayFrame.Offer()
            (offer.endpoint, offer.contentType, offer.headers) = (endpoint, input.contentType, input.features)
            offer.isBeta = input.isBeta
            try models.begin(id, offer, model: model, body: body, &tx)
            models.update(id) { ($0.turn, $0.server) = (turn, endpoint.isOfResponses ? turn?.previous?.server : nil) }
            return .sent
        }.with {
            $0.maximumBodyBytes = ModelEndpoint.maximumBodyBytes
            if endpoint.isMultipart { $0.body?.mediaType = "multipart/form-data" }
            $0.statuses += otherResponses(of: endpoint)
        }
    }

    // MARK: - The model list

    static let listKey = WaitKey.condition("models", "")
    /// How long the lists of a gateway count as new, and how long a request waits for them.
    static let listFreshMs: UInt64 = 250, listWaitMs: UInt64 = 3_000

    /// Requests the model lists that are too old for a request which has arrived at `start`. Returns whether any is missing.
    mutating func awaitsLists(since start: Instant, from isWanted: (Announcement) -> Bool, _ tx: inout Transaction)
        -> Bool
    {
        var (isWaiting, stale) = (false, [SessionID]())
        for (session, gateway) in pool.gateways
        where isWanted(gateway.announcement) && pool.silenceMs(of: session, tx) < Pool.asleepMs {
            switch gateway.listing {
            case .received(let at) where start < at.advanced(milliseconds: Self.listFreshMs): break
            case .requested(let at) where start < at.advanced(milliseconds: Self.listWaitMs): isWaiting = true
            case .never, .received, .requested: stale.append(session)
            }
        }
        guard !stale.isEmpty else { return isWaiting }
        let busy = pool.busyServers
        for session in stale.sorted() {
            let servers = pool.gateways[session]?.announcement.servers.values.filter {
                busy[$0] ?? [session] != [session]
            }
            pool.gateways[session]?.listing = .requested(tx.now)
            send(.listModels(busy: servers?.sorted() ?? []), 0, to: session, &tx)
        }
        return true
    }

    private struct ListHeaders: JSONRecord {
        var cacheControl = ""

        static let fields: [JSONField<Self>] = [
            .field("Cache-Control", \.cacheControl, .text, "With `only-if-cached`, no provider gets a request.")
                .inHeader
        ]
    }

    /// A model, with the fields of both vendors.
    private struct ListedModel: JSONView {
        let id: Name

        static let fields: [JSONField<Self>] = [
            .computed("id", \.id, .anyName), .computed("object", { _ in "model" }, .text),
            .computed("created", { _ in 0 }, .count), .computed("owned_by", { _ in "hypha" }, .text),
            .computed("type", { _ in "model" }, .text), .computed("display_name", \.id, .anyName),
            .computed("created_at", { _ in 0 }, .time),
        ]
    }

    private struct ModelList: JSONView {
        let models: [ListedModel]

        static let fields: [JSONField<Self>] = [
            .computed("object", { _ in "list" }, .text), .computed("data", \.models, .record),
            .computed("has_more", { _ in false }, .bool),
            .computed("first_id", \.models.first?.id, .optional(.anyName)),
            .computed("last_id", \.models.last?.id, .optional(.anyName)),
        ]
    }

    private static let listRoute = Route<Self>(
        .get, ModelEndpoint.listPath, "List the models that the caller may use", tag: tag(.chat), needs: [.use(.model)]
    ) { (models, input: ListHeaders, tx) -> Response<ModelList> in
        let isWaiting =
            input.cacheControl != "only-if-cached"
            && models.awaitsLists(since: tx.call.startedAt, from: \.hasLists, &tx)
        let list = ModelList(
            models: models.pool.names.sorted().filter { tx.may(.use, .model, $0) }.map(ListedModel.init))
        let response = Response.ok(list).changingHead { $0.namesAccount = true }
        return isWaiting ? .wait(for: listKey, ms: Int(listWaitMs), else: response) : response
    }

    private struct ModelPath: JSONRecord {
        var model: Name = ""

        static let fields: [JSONField<Self>] = [.required("model", \.model, .name, "The model's name.")]
    }

    private static let itemRoute = Route<Self>(
        .get, ModelEndpoint.listPath + "/{model...}", "Check that a gateway serves a model", tag: tag(.chat),
        needs: [.use(.model, "{model}")], statuses: [404: "No gateway serves this model."]
    ) { (models, path: ModelPath, tx) -> Response<ListedModel> in
        guard !models.pool.candidates(for: path.model, tx).isEmpty else {
            let error = NodeError.notFound("there is no model \(path.model.shown); GET /v1/models lists the models")
            guard models.awaitsLists(since: tx.call.startedAt, from: \.hasLists, &tx) else { throw error }
            return .wait(for: listKey, ms: Int(listWaitMs), else: try .refused(error))
        }
        return .ok(ListedModel(id: path.model))
    }

    // MARK: - Limits

    private struct NamedScope: JSONRecord {
        var kind = LimitScope.Kind.agent, name: Name = ""

        private static let named = JSONType<String>.oneOf(["agent", "model", "provider"]).converting(
            read: { LimitScope.Kind(rawValue: $0) ?? .agent }, write: { $0.rawValue })
        static let fields: [JSONField<Self>] = [
            .required("scope", \.kind, named, "The kind of calls to limit."),
            .required(
                "name", \.name, Spending.exactName,
                "An agent's id, a provider's name in the gateways' files, or a model's name at the client or the provider."
            ),
        ]
    }

    private struct LimitView: JSONView {
        let scope: LimitScope, limit: Limit, isLocked: Bool

        static let schemaName: String? = "ModelLimit"
        static let fields: [JSONField<Self>] = [
            .computed("scope", \.scope.kind, .choice), .computed("name", \.scope.name, .anyName).omitting(json: "\"\""),
            .inline(computed: \.limit), .locked { $0.isLocked },
        ]

        init(_ scope: LimitScope, _ document: SettingDocument?, _ tx: borrowing Transaction) throws(NodeError) {
            guard let document, let limit = try document.read(Limit.stored, tx) else { throw unknown(scope) }
            (self.scope, self.limit, isLocked) = (scope, limit, document.isLocked)
        }
    }

    private static func unknown(_ scope: LimitScope) -> NodeError {
        .notFound("\(scope) has no limit; set one with PUT")
    }

    private static func limitRoutes<Path: JSONRecord>(
        _ path: String, _ subject: String, _: Path.Type, scope: @escaping @Sendable (Path) -> LimitScope
    ) -> [Route<Self>] {
        let (writing, missing) = ([Need.write(.cluster, "budgets")], "There is no such limit.")
        return [
            Route(
                .put, path, "Set \(subject)", about: "It holds for the whole cluster, or for each side of a partition.",
                tag: Spending.tag, needs: writing,
                statuses: [
                    200: "It was changed.", 201: "It was created.", 507: "The maximum number of limits is reached.",
                ], audit: .always("model_limit.set")
            ) { (_, request: Setting<Path, Limit, LimitView>, tx) -> Response<LimitView> in
                let scope = scope(request.path)
                let document = try SettingKind.limits.document(toSet: scope.key, tx) {
                    try $0.read(Limit.stored, tx).map(request.value.exceeds) == true
                }
                let reply = try document.put([Limit.stored.set(request.value)], &tx)
                return .with(reply, try LimitView(scope, document, tx))
            }.example(#"{"concurrency": 4}"#),
            Route(.get, path, "Get \(subject)", tag: Spending.tag, needs: Spending.reading, statuses: [404: missing]) {
                (_, path: Path, tx) in
                .ok(try LimitView(scope(path), SettingKind.limits.documents(for: scope(path).key, tx).first, tx))
            },
            Route(
                .delete, path, "Delete \(subject)", tag: Spending.tag, needs: writing, traits: .end,
                statuses: [404: missing], audit: .always("model_limit.deleted")
            ) {
                (_, path: Path, tx) -> Response<NoContent> in
                guard let document = try SettingKind.limits.document(toDelete: scope(path).key, tx) else {
                    throw unknown(scope(path))
                }
                return .noContent(stamp: try tx.put(document.name, [.remove]))
            },
        ]
    }
}
