import CRDT

/// Collects the field changes for one put. A put has a single stamp, so only the last write to each field is kept.
package struct FieldChanges: Sendable {
    /// Keyed by the bytes of the field name. A nil value removes the field.
    private var values: [[UInt8]: [UInt8]?] = [:]
    /// In the order in which they were first written.
    private var fields: [String] = []

    package init() {}

    package mutating func set(_ field: String, _ value: [UInt8]?) {
        if values.updateValue(value, forKey: Array(field.utf8)) == nil { fields.append(field) }
    }

    /// The changes, without removals of fields that do not exist.
    package func changes(of document: String, in documents: DocumentMap) -> [DocumentMap.Change] {
        fields.compactMap { field in
            if let value = values[Array(field.utf8)] ?? nil { return .set(field: field, value: value) }
            return documents.value(of: field, in: document) == nil ? nil : .unset(field: field)
        }
    }
}
