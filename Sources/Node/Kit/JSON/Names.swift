/// Names are compared as bytes: texts that look alike in Unicode are different names.
extension String {
    /// Whether two names are the same bytes: texts that look alike in Unicode are different names.
    package func isSame(as other: String) -> Bool { utf8.elementsEqual(other.utf8) }
    /// What follows the first `count` bytes.
    package func dropping(bytes count: Int) -> String { String(decoding: utf8.dropFirst(count), as: UTF8.self) }
    /// The first 64 characters, for messages. The scalars are limited too, since one character can have any number of them.
    package var shown: String { String(Substring(unicodeScalars.prefix(256)).prefix(64)) }
}
