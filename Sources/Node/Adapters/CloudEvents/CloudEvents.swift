import Kit

package struct CloudEvents: Service {
    package init() {}
}
