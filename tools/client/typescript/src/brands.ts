// Keeps error classes recognizable in bundles. A minifier renames classes, and each bundle has its own copy of a class.

/** Names each class after its key, and makes `instanceof` accept the instances of every copy of that class. */
export function brand(classes: Record<string, { prototype: Error }>): void {
  for (const [name, type] of Object.entries(classes)) {
    const mark = Symbol.for(`bitnexus-ledger-client.${name}`);
    function hasInstance(this: typeof type, value: object): boolean {
      // An application's subclass inherits this method, but has no mark of its own.
      return this === type ? mark in Object(value) : Object.prototype.isPrototypeOf.call(this.prototype, value);
    }
    Object.defineProperty(type.prototype, mark, { value: true });
    Object.defineProperties(type, { name: { value: name }, [Symbol.hasInstance]: { value: hasInstance, configurable: true } });
  }
}
