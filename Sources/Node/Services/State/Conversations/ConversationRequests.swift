import CRDT
import Context
import Engine
import JSON
import ServiceKit

extension StoredKeys {
    /// Those of a route for their namespace.
    var parameters: RequestParameters {
        var parameters = RequestParameters()
        parameters.path["namespace"] = namespace.text
        return parameters
    }
}

extension JSONType<Name> {
    fileprivate static let key = name.converting(
        read: { (key: Name) throws(NodeError) in
            guard key.text == UnownedConversations.callersKey else { return key }
            throw .invalid("\(key) is a reserved name; choose another key")
        }, write: { $0 })
}

struct KeyQuery: JSONRecord {
    enum Order: String, CaseIterable { case asc, desc }

    var name = ConversationName()
    private var prefix: Name = "", order = Order.asc, page = Page<Name>()

    static let fields: [JSONField<Self>] = [
        .inline(\.name),
        .field("prefix", \.prefix, .name(bytes: 0...Name.maximumBytes), "Only keys that start with this text."),
        .field("order", \.order, .choice, "`desc` begins with the last key."), .inline(\.page),
    ]

    func parameters(in keys: StoredKeys) -> RequestParameters {
        var parameters = keys.parameters
        parameters.query = ["prefix": keys.prefix + prefix.text, "order": order.rawValue, "limit": "\(page.limit)"]
        parameters.query["cursor"] = page.cursor.map(Page<Name>.cursor(at:))
        return parameters
    }
}

struct KeyName: JSONRecord {
    var name = ConversationName()
    private var key: Name = ""

    static let fields: [JSONField<Self>] = [
        .inline(\.name), .required("key", \.key, .key, "A key of the conversation."),
    ]

    func parameters(in keys: StoredKeys) -> RequestParameters {
        var parameters = keys.parameters
        parameters.path["key"] = keys.prefix + key.text
        return parameters
    }
}

struct KeyWrite: JSONRecord {
    var key = KeyName()
    private var value = JSONValue.null, match = "", noneMatch = ""

    static let fields: [JSONField<Self>] = [
        .inline(\.key), .required("value", \.value, .json),
        .field("If-Match", \.match, .text, "Only if the key's `ETag` is one of these.").inHeader,
        .field("If-None-Match", \.noneMatch, .text, "With `*`, only if the key does not exist.").inHeader,
    ]

    var body: [UInt8] { JSONValue.object([("value", value)]).encoded() }

    func parameters(in keys: StoredKeys) -> RequestParameters {
        var parameters = key.parameters(in: keys)
        if !match.isEmpty { parameters.headers["If-Match"] = match }
        if !noneMatch.isEmpty { parameters.headers["If-None-Match"] = noneMatch }
        return parameters
    }
}

struct KeyChanges: JSONRecord {
    struct Entry: JSONRecord {
        var key: Name = "", value = JSONValue.null

        static let requestSchemaName: String? = "ConversationEntry"
        static let fields: [JSONField<Self>] = [.required("key", \.key, .key), .required("value", \.value, .json)]
    }

    var name = ConversationName()
    var set: [Entry] = [], delete: [Name] = []

    static let requestSchemaName: String? = "ConversationChanges"
    static let fields: [JSONField<Self>] = [
        .inline(\.name), .field("set", \.set, .list(of: .record, count: 0...100), "The keys to set."),
        .field("delete", \.delete, .list(of: .key, count: 0...800), "The keys to delete afterwards, if they exist."),
    ]
}
