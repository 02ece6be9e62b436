/// Identifies one TCP connection to a peer. The I/O layer assigns the ids and never reuses one.
package struct LinkID: Hashable, Comparable, Sendable {
    package let rawValue: UInt64
    package init(_ rawValue: UInt64) { self.rawValue = rawValue }
    package static func < (a: Self, b: Self) -> Bool { a.rawValue < b.rawValue }
}
