import CRDT
import Synchronization

/// The fields of a record, arranged for reading and writing it.
///
/// Records are declared in other modules, so this code is not specialized. Each use of a type such as
/// `[JSONField<Record>]` would look up its metadata, which costs more than writing a field. The tables here therefore
/// have element types that do not mention `Record`, and are built once for each type of record.
final class RecordCoder<Record: Sendable>: Sendable {
    /// The closures of one part.
    private final class Access: Sendable {
        let read: JSONField<Record>.Read?
        let write: JSONField<Record>.Write?
        let validate: JSONField<Record>.Validate?

        init(
            read: JSONField<Record>.Read? = nil, write: JSONField<Record>.Write? = nil,
            validate: JSONField<Record>.Validate? = nil
        ) { (self.read, self.write, self.validate) = (read, write, validate) }
    }

    /// The named fields that a request may have.
    private let keys: [FieldKey]
    /// The names of `keys`, and then their aliases.
    private let spellings: [FieldSpelling]
    /// Each element is an `Access`. `readers` has the order of `keys`.
    private let readers: [any AnyObject & Sendable]
    private let writers: [any AnyObject & Sendable]
    private let validators: [any AnyObject & Sendable]
    private let readRest: JSONField<Record>.Read?

    init(_ fields: [JSONField<Record>]) {
        let parts = fields.flatMap(\.parts)
        let read = parts.filter(\.isRead)
        keys = read.map(\.key)
        spellings =
            read.indices.map { FieldSpelling(text: read[$0].name, key: $0) }
            + read.indices.flatMap { key in read[key].aliases.map { FieldSpelling(text: $0, key: key) } }
        readers = read.map { Access(read: $0.read) }
        writers = fields.flatMap(\.writers).map { Access(write: $0) }
        validators = parts.compactMap(\.validate).map { Access(validate: $0) }
        readRest = parts.first { $0.role == .rest }?.read
    }

    @inline(__always) private func access(_ element: AnyObject) -> Access { unsafeDowncast(element, to: Access.self) }

    func write(_ record: Record, into out: inout [UInt8]) {
        var object = JSONObjectWriter(&out)
        writeFields(of: record, &object, &out)
        object.close(into: &out)
    }

    func writeFields(of record: Record, _ object: inout JSONObjectWriter, _ out: inout [UInt8]) {
        for writer in writers { access(writer).write?(record, &object, &out) }
    }

    /// Reads the field with this index among those that are read.
    func read(key: Int, _ json: JSONValue, into record: inout Record, _ strictness: Strictness) throws(NodeError) {
        try access(readers[key]).read?(json, strictness, &record)
    }

    private func key(spelled name: String) -> Int? {
        for at in spellings.indices where spellings[at].text.isSame(as: name) { return spellings[at].key }
        return nil
    }
}

extension RecordCoder where Record: JSONRecord {
    /// Reads the fields of a JSON object into a record. `ignored` names fields that the caller has read itself.
    func read(
        _ json: JSONValue, into record: inout Record, _ strictness: Strictness, ignoring ignored: [String] = []
    ) throws(NodeError) {
        let json = strictness == .stored ? json : try Record.normalized(json)
        guard case .object(let given) = json else { throw .expected("an object", found: json) }
        var states = [FieldState](repeating: .missing, count: keys.count)
        var others: [(key: String, value: JSONValue)] = []
        for (name, value) in given {
            guard let key = key(spelled: name) else {
                if !ignored.contains(name) { others.append((name, value)) }
                continue
            }
            guard states[key] == .missing else { throw .duplicate(field: name) }
            if case .null = value, !keys[key].acceptsNull {
                states[key] = .null
                continue
            }
            states[key] = .set
            do { try read(key: key, value, into: &record, strictness) } catch { throw error.located(at: name) }
        }
        if let readRest {
            try readRest(.object(others), strictness, &record)
        } else if strictness == .strict, let unknown = others.first {
            throw .unknown(field: unknown.key, known: keys.filter { $0.role != .echo }.map(\.name) + ignored)
        }
        for key in keys.indices where keys[key].isRequired && states[key] != .set {
            throw .invalid(field: keys[key].name, "required, \(keys[key].expected)")
        }
    }

    /// Checks the rules of the inlined records, and then those of the record itself.
    func validate(_ record: inout Record) throws(NodeError) {
        for validator in validators { try access(validator).validate?(&record) }
        try record.validate()
    }
}

/// The properties of a field that do not depend on the type of its record.
struct FieldKey: Sendable {
    let name: String, expected: String
    let role: FieldRole
    let isRequired: Bool, acceptsNull: Bool
}

private struct FieldSpelling: Sendable {
    let text: String
    let key: Int
}

private enum FieldState { case missing, null, set }

/// The coder of each type that has needed one. A protocol cannot add a stored property to the types that adopt it.
private let coders = Mutex<[ObjectIdentifier: any AnyObject & Sendable]>([:])

extension JSONView {
    static var coder: RecordCoder<Self> {
        let type = ObjectIdentifier(self)
        if let known = knownCoder(of: type) { return unsafeDowncast(known, to: RecordCoder<Self>.self) }
        // Build it outside of the lock, because the fields may need the coders of other records.
        let coder = RecordCoder(fields)
        coders.withLock { $0[type] = coder }
        return coder
    }
}

private func knownCoder(of type: ObjectIdentifier) -> (any AnyObject & Sendable)? { coders.withLock { $0[type] } }
