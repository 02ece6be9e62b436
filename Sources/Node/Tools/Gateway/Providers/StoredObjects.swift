import CRDT
import HyphaClient
import JSON
import ModelAPI

/// Keeps a tenant from the files, conversations, containers and items of others who share its account at a provider.
///
/// A tenant may use the ids that the gateway's file gives it, and those that it has received in a response, where they
/// gain a signature. A request is searched everywhere except in the client's own data. A response is signed only in known
/// places, because a caller can make a provider repeat any id, for example in `metadata` or in a tool's arguments.
struct StoredObjects: Sendable {
    private enum Place {
        /// A whole request, response or event.
        case root
        /// An item of the Responses API.
        case item
        /// An id, or an object with an `id`.
        case reference
        /// An object with an `id`. A string is content here.
        case holder
        /// An object whose keys the client has chosen.
        case variables
        case other
    }

    private static let references: Set = [
        "file_id", "file_ids", "vector_store_id", "vector_store_ids", "container", "container_id", "conversation",
        "skill_id", "video_id", "memory_store_id", "tunnel_id", "cached_content", "cachedcontent",
    ]
    private static let clientData: Set = [
        "metadata", "parameters", "properties", "schema", "input_schema", "output_schema", "input_examples", "input",
        "arguments", "headers", "attributes",
    ]
    /// The fields of a response that lead to the provider's ids.
    private static let outputs: Set = [
        "content", "content_block", "part", "annotation", "annotations", "results", "environment", "choices", "message",
        "delta",
    ]
    /// With `_h` and 8 digits, OpenAI's ids stay within the 64 characters that it allows.
    private static let signatureBytes = 10

    private let tenant: Name, secrets: [String], granted: Set<String>, hasItems: Bool

    /// Returns nil if the caller may use all objects of the account.
    init?(_ offer: GatewayFrame.Offer, at provider: Provider) {
        guard let tenant = offer.account.tenant, provider.servesTenants else { return nil }
        (self.tenant, granted, hasItems) = (tenant, provider.tenantObjects[tenant] ?? [], offer.endpoint.isOfResponses)
        secrets = offer.account.secrets.isEmpty ? [""] : offer.account.secrets
        if granted.contains("*") { return nil }
    }

    private func digest(_ purpose: String, of id: String, _ secret: String) -> String {
        let text = JSONValue.texts([secret, purpose, tenant.text, id]).encoded()
        var digits: [UInt8] = []
        digits.append(hex: SipHash.hash(text.span.bytes, key: UInt64(secret.prefix(16), radix: 16) ?? 0), digits: 16)
        return String(decoding: digits, as: UTF8.self)
    }

    private func signed(_ id: String, _ secret: String) -> String {
        "\(id)_h\(digest("object", of: id, secret).prefix(8))"
    }

    /// The provider's id; nil unless the tenant may use it.
    func original(of id: String) -> String? {
        if id.isEmpty || granted.contains(id) { return id }
        let original = String(decoding: id.utf8.dropLast(Self.signatureBytes), as: UTF8.self)
        return secrets.contains { signed(original, $0) == id } ? original : nil
    }

    // MARK: - Requests

    /// Returns the request with the provider's ids. Throws if it refers to an object that is not the tenant's.
    func resolve(_ request: JSONValue) throws(AttemptFailure) -> JSONValue { try resolve(request, at: .root, in: "") }

    private func resolve(_ value: JSONValue, at place: Place, in field: String) throws(AttemptFailure) -> JSONValue {
        switch value {
        case .string(let id) where place == .reference:
            if let original = original(of: id) { return .string(original) }
            throw AttemptFailure(
                .invalid,
                "\(field.shown): this tenant has no object \(id.shown) at the provider; send the content itself, use "
                    + "the whole id from a response, or have the operator add it to tenants.\(tenant).objects in the "
                    + "gateway's file")
        case .array(let elements):
            if place == .item { try checkApprovals(in: elements) }
            return .array(
                try elements.map { (element) throws(AttemptFailure) in try resolve(element, at: place, in: field) })
        case .object(var fields):
            let types = Set(fields.filter { VendorJSON.folded($0.key) == "type" }.map(\.value.string))
            let isReference = place == .item && Self.isReference(value, types: types)
            if place == .item, !isReference, value["encrypted_content"]?.string?.isEmpty == false {
                // OpenAI binds this content to its id. It accepts the item without an id, but not with another one.
                fields.removeAll { $0.key == "id" && $0.value.string.flatMap(original) == nil }
            }
            for (index, (name, child)) in fields.enumerated() {
                let key = VendorJSON.folded(name)
                if place == .item, !isReference, key == "id" || key == "approval_request_id", let id = child.string {
                    fields[index].value = .string(original(of: id) ?? substitute(for: id))
                } else if key == "skill_id", types == ["anthropic"] {
                    // The vendor's own skills are public.
                    continue
                } else if let inner = self.place(of: key, inRequest: place) {
                    fields[index].value = try resolve(child, at: inner, in: key == "id" ? field : name)
                }
            }
            return .object(fields)
        case .null, .bool, .number, .string: return value
        }
    }

    /// Whether an item lacks its content, so that the provider has to load it.
    private static func isReference(_ item: JSONValue, types: Set<String?>) -> Bool {
        guard types == ["reasoning"] || types == ["image_generation_call"] else {
            return types.contains("item_reference") || types.isSubset(of: [nil]) && item["role"] == nil
        }
        let empty: [JSONValue] = [.null, .string(""), .array([])]
        return ["encrypted_content", "summary", "content", "result"].allSatisfy { empty.contains(item[$0] ?? .null) }
    }

    /// An approval refers to a stored request, unless that is among the items.
    private func checkApprovals(in items: [JSONValue]) throws(AttemptFailure) {
        let included = Set(items.compactMap { $0["id"]?.string })
        for item in items where item["type"] == "mcp_approval_response" {
            guard let id = item["approval_request_id"]?.string, !included.contains(id) else { continue }
            _ = try resolve(.string(id), at: .reference, in: "approval_request_id")
        }
    }

    private func place(of key: String, inRequest parent: Place) -> Place? {
        switch (parent, key) {
        case (.variables, _): .other
        case (.root, "extra_body"): .root
        case (.root, "input"): hasItems ? .item : .other
        case (.item, "id"), (.reference, "id"), (.holder, "id"): .reference
        case (_, "prompt"), (_, "audio"), (_, "voice"): .holder
        case (_, "variables"): .variables
        default: Self.references.contains(key) ? .reference : Self.clientData.contains(key) ? nil : .other
        }
    }

    /// An item that has its content may come from another provider, so it is not refused. But OpenAI also loads such an
    /// item by its id, so it gets one that names nothing.
    private func substitute(for id: String) -> String {
        "\(id.prefix(8).prefix { $0 != "_" })_\(digest("substitute", of: id, secrets[0]))"
    }

    // MARK: - Responses

    /// Signs the ids in a response or an event. Returns nil if it has none.
    func sign(_ response: JSONValue) -> JSONValue? {
        let result = sign(response, at: .root)
        return result == response ? nil : result
    }

    private func sign(_ value: JSONValue, at place: Place) -> JSONValue {
        switch value {
        case .string(let id) where place == .reference && !id.isEmpty && !granted.contains(id):
            .string(signed(id, secrets[0]))
        case .array(let elements): .array(elements.map { sign($0, at: place) })
        case .object(let fields):
            .object(
                fields.map { key, child in
                    (key, self.place(of: key, inResponse: place).map { sign(child, at: $0) } ?? child)
                })
        case .null, .bool, .number, .string: value
        }
    }

    private func place(of key: String, inResponse parent: Place) -> Place? {
        switch (parent, key) {
        case (.root, "response"): .root
        case (.root, "output"), (.root, "item"), (.root, "data"): hasItems ? .item : nil
        case (.root, "item_id"), (.root, "first_id"), (.root, "last_id"), (.item, "id"),
            (.item, "approval_request_id"), (.holder, "id"), (_, "file_id"), (_, "container_id"):
            .reference
        case (_, "container"), (_, "audio"): .holder
        default: Self.outputs.contains(key) ? .other : nil
        }
    }
}
