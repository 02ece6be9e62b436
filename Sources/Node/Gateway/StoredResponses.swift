import CLISupport
import CRDT
import HyphaClient
import JSON
import ModelAPI
import Transport

/// Replaces the ids in a provider's response with `StoredResponseID`s, and keeps all its other bytes.
///
/// All callers share the gateway's account at the provider, so each id is signed for its creator. Reading a response
/// reveals the id of its predecessor, which may be another caller's. The signature therefore also covers the `Lineage`.
struct ResponseTagger: Sendable {
    enum Lineage: CaseIterable, Sendable {
        /// The caller has also created all earlier responses of the conversation.
        case own
        case mixed
    }

    private let account: String, model: Name, server: Name, key: UInt64
    private var lineage = Lineage.own
    private var isStored = true
    /// The response that the request continues.
    private(set) var previous: StoredResponseID?

    /// For a request that creates a response.
    init(_ offer: GatewayFrame.Offer, at provider: Provider, request: JSONValue) {
        (account, model, server, key) = (offer.account, offer.model, provider.serverID, provider.signingKey)
        isStored = request["store"] != false
        guard let text = request["previous_response_id"]?.string else { return }
        previous = StoredResponseID(text)
        lineage = previous.flatMap(verify) ?? .mixed
    }

    /// For a lookup. Returns nil unless the caller has created the response.
    init?(_ offer: GatewayFrame.Offer, at provider: Provider, reading id: StoredResponseID) {
        self.init(offer, at: provider, request: .null)
        guard let found = verify(id) else { return nil }
        lineage = found
    }

    private func signature(of id: StoredResponseID, _ lineage: Lineage) -> UInt64 {
        let text = JSONValue.texts([account, id.model.text, id.original, lineage == .own ? "own" : "mixed"]).encoded()
        return SipHash.hash(text.span.bytes, key: key)
    }

    private func verify(_ id: StoredResponseID) -> Lineage? {
        Lineage.allCases.first { signature(of: id, $0) == id.signature }
    }

    private func id(_ original: JSONValue?, signedAs lineage: Lineage?) -> StoredResponseID? {
        guard var id = StoredResponseID(original: original?.string ?? "", server: server, model: model) else {
            return nil
        }
        if let lineage { id.signature = signature(of: id, lineage) }
        return id
    }

    /// `response` is the parsed form of `bytes`.
    mutating func tag(_ bytes: [UInt8], _ response: JSONValue) -> [UInt8] {
        if response["store"] == false { isStored = false }
        var ids: [String: StoredResponseID] = [:]
        if isStored { ids["id"] = id(response["id"], signedAs: lineage) }
        if let found = id(response["previous_response_id"], signedAs: lineage == .own ? .own : nil) {
            ids["previous_response_id"] = previous ?? found
        }
        guard !ids.isEmpty else { return bytes }
        return (try? VendorJSON.setting(ids.mapValues { .string($0.description) }, in: bytes)) ?? bytes
    }

    /// Returns an event as it is sent to the client. `value` is its parsed data.
    mutating func tag(_ event: ServerEvents.Event, _ value: JSONValue) -> [UInt8] {
        let data = event.data
        guard let response = value["response"],
            let range = try? VendorJSON.fields(of: data.span.bytes).first(where: { $0.name == "response" })?.value
                .range,
            case let tagged = tag(Array(data[range]), response), tagged.count != range.count
        else { return event.raw }
        var result: [UInt8] = []
        for line in event.raw.split(whereSeparator: { $0 == 10 || $0 == 13 }) where !line.starts(with: "data:".utf8) {
            result += line + [10]
        }
        result += "data: ".utf8
        for part in [data[..<range.lowerBound], tagged[...], data[range.upperBound...]] {
            result += part.filter { $0 != 10 }
        }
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
        } else if action != .listInput, let value = try? JSONValue(body) {
            body = tagger.tag(body, value)
        }
        return [.head(head)] + GatewayFrame.pieces(of: body)
    }
}
