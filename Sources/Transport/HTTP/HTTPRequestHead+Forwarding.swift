extension HTTPRequestHead {
    /// The host for which a reverse proxy has forwarded this request, with port 0; nil if no header shows a proxy.
    ///
    /// The last entry of a list counts, because the nearest proxy has appended it (RFC 7239, section 4). The result is
    /// never a loopback address: such an entry, like one that is no address, yields the unspecified address.
    package func forwardedHost(in bytes: RawSpan) -> SocketAddress? {
        func lastEntry(of name: StaticString) -> String? {
            guard header(name, in: bytes) != nil else { return nil }
            var last = ""
            eachListItem(of: name, in: bytes) { range in
                last = bytes.extracting(range).withUnsafeBytes { String(decoding: $0, as: UTF8.self) }
            }
            return last
        }
        let standard = lastEntry(of: "forwarded").map { entry in
            let pair = entry.lowercased().split(separator: ";").first { $0.hasPrefix("for=") } ?? ""
            return String(pair.dropFirst("for=".count).filter { $0 != "\"" })
        }
        guard let text = lastEntry(of: "x-forwarded-for") ?? standard ?? lastEntry(of: "x-real-ip") else { return nil }
        let address = [text, "\(text):0", "[\(text)]:0"].compactMap { try? SocketAddress(parsing: $0) }.first
        guard let address, !address.isLoopback else { return SocketAddress(high: 0, low: 0, port: 0) }
        return SocketAddress(high: address.high, low: address.low, port: 0)
    }
}
