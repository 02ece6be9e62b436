/// An immutable value behind a reference. Copying a large struct retains each of its fields, and copying its box retains
/// one object. A box also takes only a pointer's room in the empty slots of a hash table.
@usableFromInline package final class Box<Value: Sendable>: Sendable {
    @usableFromInline package let value: Value

    package init(_ value: Value) { self.value = value }
}
