import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit

/// The routes that read and delete the responses which providers store.
extension Models {
    private struct ResponsePath: JSONRecord {
        var id = ""

        static let fields: [JSONField<Self>] = [.required("id", \.id, .text, "The `id` of the response.")]
    }

    private static let passedOn = "Passed on to the provider."

    private struct Retrieval: JSONRecord {
        var path = ResponsePath(), include: [String] = []

        static let fields: [JSONField<Self>] = [
            .inline(\.path), .field("include[]", \.include, .list(of: .shortText, count: 0...32), passedOn),
        ]

        var parameters: [String] { include.map { "include%5B%5D=" + $0.percentEncoded } }
    }

    private struct WholeRetrieval: JSONRecord {
        var retrieval = Retrieval(), isStream = false

        static let fields: [JSONField<Self>] = [
            .inline(\.retrieval), .field("stream", \.isStream, .bool, "Must be false."),
        ]
    }

    private struct InputPage: JSONRecord {
        var retrieval = Retrieval(), after: String?, limit: Int?, order: String?

        static let fields: [JSONField<Self>] = [
            .inline(\.retrieval), .ifSet("after", \.after, .text, passedOn), .ifSet("limit", \.limit, .count, passedOn),
            .ifSet("order", \.order, .oneOf(["asc", "desc"]), passedOn),
        ]

        var parameters: [String] {
            let own = [("after", after), ("limit", limit.map { "\($0)" }), ("order", order)]
            return retrieval.parameters + own.compactMap { name, value in value.map { "\(name)=\($0.percentEncoded)" } }
        }
    }

    static let storedResponseRoutes = [
        route(.retrieve, "Get a response that a provider has stored") { (input: WholeRetrieval) in
            guard !input.isStream else {
                throw NodeError.invalid(
                    field: "stream", "only a background response can be streamed again; leave it out")
            }
            return (input.retrieval.path.id, input.retrieval.parameters)
        },
        route(.delete, "Delete a stored response") { (path: ResponsePath) in (path.id, []) },
        route(.listInput, "List the input of a stored response") { (page: InputPage) in
            (page.retrieval.path.id, page.parameters)
        },
    ]

    private static func route<Input: JSONRecord>(
        _ action: ResponseLookup.Action, _ summary: String,
        _ read: @escaping @Sendable (Input) throws -> (id: String, parameters: [String])
    ) -> Route<Self> {
        Route(
            action.method, "/v1" + action.path(of: "{id}"), summary,
            about: "Only the caller that has created the response may do this, and it needs `use model NAME`.",
            tag: tag(.responses), needs: [.use(.model)], traits: .read,
            statuses: [
                200: "The provider's response.", 404: "The caller has no such response.",
                502: "The provider has failed.", 503: "No gateway for the response's server is connected.",
            ], audit: .exempt(.provider)
        ) { (models, input: Input, tx) -> Response<JSONValue> in
            var (offer, lookup) = (GatewayFrame.Offer(), ResponseLookup())
            (lookup.id, lookup.parameters) = try read(input)
            guard let stored = StoredResponseID(lookup.id) else {
                throw NodeError.notFound(
                    "there is no stored response \(lookup.id.shown); use the whole id that POST /v1/responses has returned"
                )
            }
            try tx.check(.use, .model, stored.model)
            guard let id = tx.call.request else { throw NodeError(.notImplemented, "model calls need HTTP") }
            lookup.action = action
            (offer.endpoint, offer.lookup) = (.responses, lookup)
            try models.begin(id, offer, model: stored.model, body: RawSpan(), &tx)
            models.update(id) { $0.server = stored.server }
            return .sent
        }
    }

    /// The secrets derive from the tenant's data keys, which all nodes have, and which outlive a rotation. Each call carries
    /// them, so only the newest 64 are used.
    static func responseAccount(_ tx: borrowing Transaction) -> ResponseAccount {
        var account = ResponseAccount()
        (account.tenant, account.subject) = (tx.settings.tenant.map { Name($0) }, tx.caller.rights.account)
        guard let secrets = tx.settings.secrets else { return account }
        let keys = secrets.ring.keyset == nil ? secrets.ring.decryptionKeys : secrets.ring.dataKeys
        let earlier = keys.filter { $0.id != secrets.storageKey }.sorted { $0.createdMs > $1.createdMs }
        account.secrets = (keys.filter { $0.id == secrets.storageKey } + earlier.prefix(63))
            .map { secrets.cipher.mac($0.secret, Array("hypha stored responses 1".utf8)).hex }
        return account
    }

    /// The error for a call that has no route to the server of its stored response.
    func missingServer(_ server: Name, for model: Name) -> NodeError {
        guard let provider = pool.provider(at: server) else {
            return .unavailable(
                "no connected gateway has the server that stores this response; start its gateway, or send the whole "
                    + "conversation without previous_response_id")
        }
        return .invalid(
            field: "previous_response_id",
            "the response is stored at \(provider.shown), which has no route for \(model.shown); use a model of that "
                + "provider, or send the whole conversation")
    }
}
