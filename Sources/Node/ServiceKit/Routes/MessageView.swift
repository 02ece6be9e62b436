import JSON

/// An object that has only a text for people.
package struct MessageView: JSONView {
    private let message: String

    package init(message: String) { self.message = message }

    package static let fields: [JSONField<Self>] = [.computed("message", \.message, .text)]
}
