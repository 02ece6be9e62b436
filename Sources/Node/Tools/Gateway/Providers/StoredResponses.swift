import CLISupport
import CRDT
import HyphaClient
import JSON
import ModelAPI
import Transport

/// Signs the ids of one caller's stored responses, because all callers share the gateway's account at the provider.
///
/// The upper half of a signature proves the tenant, whose callers may all continue the conversation: another worker may
/// take a task over. The lower half proves the creator, who alone may read or delete the response.
struct ResponseSigner: Sendable {
    /// Reading a response reveals the id of its predecessor, which may be another caller's.
    enum Lineage: String, CaseIterable, Sendable {
        /// The caller has also created all earlier responses of the conversation.
        case own
        case mixed
    }

    private let secrets: [String], subject: String

    init(account: ResponseAccount) {
        (secrets, subject) = (account.secrets.isEmpty ? [""] : account.secrets, account.subject)
    }

    /// Without a lineage, the response has no known creator.
    func signature(of id: StoredResponseID, _ lineage: Lineage?) -> UInt64 { signature(of: id, lineage, secrets[0]) }

    func isOfTenant(_ id: StoredResponseID) -> Bool {
        secrets.contains { signature(of: id, nil, $0) >> 32 == id.signature >> 32 }
    }

    /// Nil unless the caller has created the response.
    func lineage(of id: StoredResponseID) -> Lineage? {
        Lineage.allCases.first { lineage in secrets.contains { signature(of: id, lineage, $0) == id.signature } }
    }

    private func signature(of id: StoredResponseID, _ lineage: Lineage?, _ secret: String) -> UInt64 {
        func half(_ holder: [String]) -> UInt64 {
            let text = JSONValue.texts([secret, id.server.text, id.model.text, id.original] + holder).encoded()
            return SipHash.hash(text.span.bytes, key: UInt64(secret.prefix(16), radix: 16) ?? 0) >> 32
        }
        return half([]) << 32 | (lineage.map { half([subject, $0.rawValue]) } ?? 0)
    }
}

/// Replaces the ids in a provider's response with `StoredResponseID`s, and keeps all its other bytes.
struct ResponseTagger: Sendable {
    private let signer: ResponseSigner, model: Name, server: Name
    private var lineage = ResponseSigner.Lineage.own
    private var isStored = true
    /// The response that the request continues, or that a lookup names.
    private(set) var previous: StoredResponseID?, lookedUp: StoredResponseID?

    private init(_ offer: GatewayFrame.Offer, at provider: Provider) {
        (signer, model, server) = (ResponseSigner(account: offer.account), offer.model, provider.serverID)
    }

    /// For a request that creates a response. Throws if it may continue the conversation of another tenant.
    init(_ offer: GatewayFrame.Offer, at provider: Provider, request: JSONValue) throws(AttemptFailure) {
        self.init(offer, at: provider)
        isStored = request["store"] != false
        guard let value = request["previous_response_id"], value != .null, value != "" else { return }
        previous = value.string.flatMap { StoredResponseID($0) }
        lineage = previous.flatMap(signer.lineage) ?? .mixed
        // The provider's own id is no proof, because it is a part of the signed one.
        guard previous.map(signer.isOfTenant) == true || offer.account.tenant == nil && !provider.servesTenants else {
            throw AttemptFailure(
                .invalid,
                "previous_response_id: this tenant has no such response; use the whole id that POST /v1/responses has "
                    + "returned, or send the whole conversation")
        }
    }

    /// For a lookup. Returns nil unless the caller has created the response.
    init?(_ offer: GatewayFrame.Offer, at provider: Provider, reading id: StoredResponseID) {
        self.init(offer, at: provider)
        guard let found = signer.lineage(of: id) else { return nil }
        (lineage, lookedUp) = (found, id)
    }

    private func id(_ original: JSONValue?, signedAs lineage: ResponseSigner.Lineage?) -> StoredResponseID? {
        guard var id = StoredResponseID(original: original?.string ?? "", server: server, model: model) else {
            return nil
        }
        id.signature = signer.signature(of: id, lineage)
        return id
    }

    /// `response` is the parsed form of `bytes`.
    mutating func tag(_ bytes: [UInt8], _ response: JSONValue) -> [UInt8] {
        if response["store"] == false { isStored = false }
        var ids: [String: StoredResponseID] = [:]
        if isStored { ids["id"] = lookedUp ?? id(response["id"], signedAs: lineage) }
        if let found = id(response["previous_response_id"], signedAs: lineage == .own ? .own : nil) {
            ids["previous_response_id"] = previous ?? found
        }
        guard !ids.isEmpty else { return bytes }
        let changes = ids.mapValues { JSONValue.string($0.description) }
        return (try? VendorJSON.setting(changes, in: bytes))
            ?? (try? VendorJSON.setting(changes, in: response.encoded())) ?? bytes
    }

    /// Returns the data of an event if it changes. `value` is its parsed form.
    mutating func tag(event original: [UInt8], _ value: JSONValue) -> [UInt8]? {
        guard let response = value["response"] else { return nil }
        // Only strict JSON can be edited in place.
        let data = (try? VendorJSON.fields(of: original.span.bytes)) == nil ? value.encoded() : original
        guard
            let range = try? VendorJSON.fields(of: data.span.bytes).first(where: { $0.name == "response" })?.value
                .range,
            case let tagged = tag(Array(data[range]), response), tagged.count != range.count
        else { return nil }
        return Array(data[..<range.lowerBound]) + tagged + data[range.upperBound...]
    }
}

extension ServerEvents.Event {
    /// The bytes of this event with other JSON as its data.
    func replacingData(with data: [UInt8]) -> [UInt8] {
        var result: [UInt8] = []
        for line in raw.split(whereSeparator: { $0 == 10 || $0 == 13 }) where !line.starts(with: "data:".utf8) {
            result += line + [10]
        }
        result += "data: ".utf8
        result += data.filter { $0 != 10 }
        return result + [10, 10]
    }
}

extension ResponseLookup {
    /// Sends the request to the provider, and returns the frames of the response.
    func perform(_ offer: GatewayFrame.Offer, at provider: Provider, _ gateway: ModelGateway) async throws
        -> [GatewayFrame]
    {
        guard let id = StoredResponseID(id), var tagger = ResponseTagger(offer, at: provider, reading: id) else {
            throw AttemptFailure(
                .refused, "it has no such response of this caller; use a token of the response's creator", status: 404)
        }
        let objects = StoredObjects(offer, at: provider)
        let parameters = parameters.map { parameter in
            parameter.dropping(prefix: "after=").flatMap { objects?.original(of: $0) }.map { "after=\($0)" }
                ?? parameter
        }
        let deadline = ContinuousClock.now + .milliseconds(gateway.configuration.timeoutMs)
        let response = try await gateway.pool.send(
            provider.request(action.method.rawValue, action.path(of: id.original), parameters: parameters),
            to: provider.server, mayResend: true, until: deadline)
        var (head, body) = (GatewayFrame.Head(), try await response.body(until: deadline))
        head.headers = ["Hypha-Gateway": gateway.name]
        if !(200..<300).contains(response.head.status) {
            head.status = response.head.status
            body = try ProviderError(status: head.status, body: body)
                .response(from: provider, at: .responses, for: .responses, retryAfterMs: nil)
        } else if let value = JSONValue(response: body) {
            body = objects?.sign(value)?.encoded() ?? body
            if action != .listInput { body = tagger.tag(body, value) }
        }
        return [.head(head)] + GatewayFrame.pieces(of: body)
    }
}
