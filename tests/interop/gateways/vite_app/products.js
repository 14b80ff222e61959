export const version = "%VERSION%";
